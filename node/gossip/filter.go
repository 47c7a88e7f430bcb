package gossip

import (
	"bytes"
	"encoding/binary"
	"errors"
	"io"
	"net"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// memberlist trusts some unauthenticated message fields, so the transport validates them before memberlist sees them.
//
// With encryption:
//   - memberlist buffers a stream of up to 20 MiB before decrypting it.
//   - The encryption version is not authenticated, and version 0 strips padding without checking its length. A genuine
//     message with an altered version therefore causes a panic. Anyone can obtain a genuine message, because memberlist
//     encrypts its error responses.
//
// Without encryption, on loopback:
//   - memberlist allocates whatever size a stream's header declares, and decompresses without a limit.

// memberlist's message types. The type is the first byte of a message.
const (
	pingMessage       = 0
	ackMessage        = 2
	pushPullMessage   = 6
	compoundMessage   = 7
	compressedMessage = 9
	encryptedMessage  = 10
	checksumMessage   = 12
	errorMessage      = 13
)

const (
	// encryptionVersion is the first byte of an encrypted payload. An encrypted packet has no other header.
	encryptionVersion = 1
	// maxStreamBytes limits a stream. It fits a leader announcement for every possible shard, plus over 1,000 nodes.
	maxStreamBytes = 1 << 20
	// maxStreamNodes limits the node count that a header may declare. A valid stream reaches maxStreamBytes first.
	maxStreamNodes = 8192
)

var errBadStream = errors.New("the stream is too large, or is of a kind that members do not send")

func isAcceptablePacket(packet []byte, isEncrypted bool) bool {
	if isEncrypted {
		return len(packet) > 0 && packet[0] == encryptionVersion
	}

	const checksumSize = 4
	if len(packet) > checksumSize && packet[0] == checksumMessage {
		packet = packet[1+checksumSize:]
	}
	return isUncompressed(packet)
}

// isUncompressed reports whether a message is complete, and neither it nor any of its parts is compressed.
func isUncompressed(message []byte) bool {
	if len(message) < 2 || message[0] == compressedMessage {
		return false
	}
	if message[0] != compoundMessage {
		return true
	}

	// A compound message consists of a part count, a two-byte length for each part, and then the parts.
	count := int(message[1])
	rest := message[2:]
	if len(rest) < 2*count {
		return false
	}
	lengths := rest[:2*count]
	parts := rest[2*count:]
	for i := range count {
		length := int(binary.BigEndian.Uint16(lengths[2*i:]))
		if length > len(parts) || !isUncompressed(parts[:length]) {
			return false
		}
		parts = parts[length:]
	}
	return true
}

// checkedConn validates a stream's header on the first Read, and limits the stream to maxStreamBytes. Checking once is
// enough, because a stream carries one message in each direction.
type checkedConn struct {
	net.Conn
	isEncrypted bool
	rest        io.Reader // nil until the header was checked
}

func (c *checkedConn) Read(b []byte) (int, error) {
	if c.rest == nil {
		var header bytes.Buffer
		limited := io.LimitReader(c.Conn, maxStreamBytes)
		if err := checkHeader(io.TeeReader(limited, &header), c.isEncrypted); err != nil {
			return 0, err
		}
		c.rest = io.MultiReader(&header, limited)
	}
	return c.rest.Read(b)
}

func checkHeader(stream io.Reader, isEncrypted bool) error {
	var kind [1]byte
	if _, err := io.ReadFull(stream, kind[:]); err != nil {
		return err
	}

	switch {
	case kind[0] == encryptedMessage:
		return checkEncrypted(stream)
	case isEncrypted:
		return errBadStream
	case kind[0] == pushPullMessage:
		return checkPushPull(stream)
	case kind[0] == pingMessage, kind[0] == ackMessage, kind[0] == errorMessage:
		return nil
	}
	return errBadStream
}

func checkEncrypted(stream io.Reader) error {
	var header struct {
		Length  uint32
		Version uint8
	}
	if err := binary.Read(stream, binary.BigEndian, &header); err != nil {
		return err
	}

	if header.Length > maxStreamBytes || header.Version != encryptionVersion {
		return errBadStream
	}
	return nil
}

func checkPushPull(stream io.Reader) error {
	var header struct{ Nodes, UserStateLen int }
	if err := codec.NewDecoder(stream, &codec.MsgpackHandle{}).Decode(&header); err != nil {
		return err
	}

	if header.Nodes > maxStreamNodes || header.UserStateLen > maxStreamBytes {
		return errBadStream
	}
	return nil
}
