package gossip

import (
	"bytes"
	"compress/lzw"
	"encoding/binary"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/go-msgpack/v2/codec"
)

// startEncrypted starts a member that listens on all interfaces, because gossip on loopback is not encrypted.
func startEncrypted(t *testing.T, id, secret string) *Gossip {
	t.Helper()
	g, err := Start(Config{
		NodeID: id, Bind: "0.0.0.0:0", Advertise: "127.0.0.1", Key: bytes.Repeat([]byte(secret), 32),
		Identity: keyOf(id), KeyOf: noCatalog, Meta: metaOf(id, "c1", id+":2"), Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = g.Close() })
	return g
}

// exchange sends a stream, and returns what comes back until the node closes the connection.
func exchange(t *testing.T, g *Gossip, stream ...[]byte) []byte {
	t.Helper()
	c, err := net.Dial("tcp", g.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	// The node may reset the connection at any point, so errors are ignored.
	for _, part := range stream {
		_, _ = c.Write(part)
	}
	_ = c.(*net.TCPConn).CloseWrite()
	response, _ := io.ReadAll(c)
	return response
}

func streamHeader(length int) []byte {
	return append(binary.BigEndian.AppendUint32([]byte{encryptedMessage}, uint32(length)), encryptionVersion)
}

func sendPackets(t *testing.T, g *Gossip, packets ...[]byte) {
	t.Helper()
	c, err := net.Dial("udp", g.Addr())
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()

	for _, packet := range packets {
		if _, err := c.Write(packet); err != nil {
			t.Fatal(err)
		}
	}
}

// checkStillWorks checks that a node with the key can join, and that a packet from that node arrives after all earlier ones.
func checkStillWorks(t *testing.T, g *Gossip) {
	t.Helper()
	var other *Gossip
	if len(g.cfg.Key) > 0 {
		other = startEncrypted(t, "other", "k")
	} else {
		other = start(t, "other", "c1", nil)
	}
	if err := other.Join([]string{g.Addr()}); err != nil {
		t.Fatal(err)
	}

	addr, err := net.ResolveUDPAddr("udp", g.Addr())
	if err != nil {
		t.Fatal(err)
	}
	await(t, "a response to a ping", nil, func() bool {
		_, err := other.list.Ping(g.cfg.NodeID, addr)
		return err == nil
	})
}

// downgradedError obtains a genuine encrypted error from the node and sets its encryption version to 0, as an attacker without the key
// could.
func downgradedError(t *testing.T, g *Gossip) []byte {
	t.Helper()
	const length = 64

	response := exchange(t, g, streamHeader(length), make([]byte, length-1))
	if len(response) < 6 || response[0] != encryptedMessage {
		t.Fatalf("got %x, want an encrypted error", response)
	}

	response[5] = 0
	return response
}

func TestAStreamWithAChangedEncryptionVersionDoesNotCrashANode(t *testing.T) {
	g := startEncrypted(t, "a", "k")
	forged := downgradedError(t, g)
	if response := exchange(t, g, forged); len(response) > 0 {
		t.Errorf("got a response of %d bytes, want the connection closed", len(response))
	}

	// The forged message can also arrive as a response, if the node dials an attacker's address.
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	go func() {
		if c, err := l.Accept(); err == nil {
			defer c.Close()
			_, _ = c.Write(forged)
			_, _ = io.Copy(io.Discard, c)
		}
	}()
	if err := g.Join([]string{l.Addr().String()}); err == nil || !strings.Contains(err.Error(), errBadStream.Error()) {
		t.Errorf("got %v, want %v", err, errBadStream)
	}
	checkStillWorks(t, g)
}

func TestAPacketWithAChangedEncryptionVersionDoesNotCrashANode(t *testing.T) {
	g := startEncrypted(t, "a", "k")
	eavesdropper, err := net.ListenPacket("udp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer eavesdropper.Close()

	// The last byte of the message would be taken for the length of its padding.
	if err := g.list.SendTo(eavesdropper.LocalAddr(), bytes.Repeat([]byte{255}, 32)); err != nil { //nolint:staticcheck // the address is no member
		t.Fatal(err)
	}
	packet := make([]byte, 1500)
	_ = eavesdropper.SetDeadline(time.Now().Add(time.Minute))
	size, _, err := eavesdropper.ReadFrom(packet)
	if err != nil {
		t.Fatal(err)
	}

	packet[0] = 0
	sendPackets(t, g, packet[:size])
	checkStillWorks(t, g)
}

func TestMalformedMessagesDoNotCrashANode(t *testing.T) {
	t.Run("encrypted", func(t *testing.T) { sendMalformed(t, startEncrypted(t, "a", "k")) })
	t.Run("on loopback", func(t *testing.T) { sendMalformed(t, start(t, "a", "c1", nil)) })
}

func sendMalformed(t *testing.T, g *Gossip) {
	random := rand.NewChaCha8([32]byte{})

	// The first byte is the type of a message. The bodies include the largest lengths of MessagePack.
	for kind := range 256 {
		noise := make([]byte, 100)
		_, _ = random.Read(noise)
		for _, body := range [][]byte{nil, {0}, {0xc6, 0xff, 0xff, 0xff, 0xff}, {0xdd, 0xff, 0xff, 0xff, 0xff}, noise} {
			message := slices.Concat([]byte{byte(kind)}, body)
			sendPackets(t, g, message)
			exchange(t, g, message)
		}
	}
	for length := range 64 {
		sendPackets(t, g, bytes.Repeat([]byte{encryptionVersion}, length))
		exchange(t, g, streamHeader(length), make([]byte, length))
	}
	sendPackets(t, g, bytes.Repeat([]byte{encryptionVersion}, 8000))

	if members := g.Members(); len(members) != 1 {
		t.Errorf("got the members %v, want only the node itself", members)
	}
	checkStillWorks(t, g)
}

func TestAStreamWithoutTheKeyTakesLittleMemory(t *testing.T) {
	g := startEncrypted(t, "a", "k")
	payload := make([]byte, 20<<20)

	for _, length := range []int{maxStreamBytes, maxStreamBytes + 1, len(payload), 1<<31 - 1} {
		if allocated := allocatedBy(func() { exchange(t, g, streamHeader(length), payload) }); allocated > maxAllocated {
			t.Errorf("a stream that announces %d bytes made the node allocate %d", length, allocated)
		}
	}
	checkStillWorks(t, g)
}

// maxAllocated is how many bytes a node may allocate for one message. At most maxStreams streams are open at a time.
const maxAllocated = 8 << 20

func allocatedBy(f func()) uint64 {
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	f()
	runtime.ReadMemStats(&after)
	return after.TotalAlloc - before.TotalAlloc
}

func encoded(t *testing.T, kind byte, fields map[string]any) []byte {
	t.Helper()
	message := bytes.NewBuffer([]byte{kind})
	if err := codec.NewEncoder(message, &codec.MsgpackHandle{}).Encode(fields); err != nil {
		t.Fatal(err)
	}
	return message.Bytes()
}

// compressed returns a message that decompresses to the given number of zero bytes.
func compressed(t *testing.T, size int) []byte {
	t.Helper()
	var data bytes.Buffer
	w := lzw.NewWriter(&data, lzw.LSB, 8)
	_, _ = w.Write(make([]byte, size)) // a buffer does not fail
	_ = w.Close()
	return encoded(t, compressedMessage, map[string]any{"Buf": data.Bytes()})
}

func TestLoopbackMessagesCannotExhaustMemory(t *testing.T) {
	const userMessage = 8
	g := start(t, "a", "c1", nil)
	bomb := compressed(t, 12<<20)
	for name, stream := range map[string][]byte{
		"a long user message":    encoded(t, userMessage, map[string]any{"UserMsgLen": 1 << 46}),
		"many nodes":             encoded(t, pushPullMessage, map[string]any{"Nodes": 1 << 20}),
		"a long state":           encoded(t, pushPullMessage, map[string]any{"UserStateLen": 20 << 20}),
		"a long name of a field": {pushPullMessage, 0x81, 0xdb, 0x7f, 0xff, 0xff, 0xff},
		"deep nesting":           slices.Concat([]byte{pingMessage, 0x81, 0xa1, 'x'}, bytes.Repeat([]byte{0x91}, 1<<20)),
		"compressed nothing":     compressed(t, 0),
		"compressed zeros":       bomb,
	} {
		if allocated := allocatedBy(func() { exchange(t, g, stream) }); allocated > maxAllocated {
			t.Errorf("%s made the node allocate %d bytes", name, allocated)
		}
	}

	compound := slices.Concat(binary.BigEndian.AppendUint16([]byte{compoundMessage, 1}, uint16(len(bomb))), bomb)
	allocated := allocatedBy(func() {
		sendPackets(t, g, bomb, compound)
		checkStillWorks(t, g)
	})
	if allocated > maxAllocated {
		t.Errorf("compressed packets made the node allocate %d bytes", allocated)
	}
}

func TestANodeWithAnotherKeyLearnsWhyItCannotJoin(t *testing.T) {
	g := startEncrypted(t, "a", "k")
	outsider := startEncrypted(t, "b", "x")
	if err := outsider.Join([]string{g.Addr()}); err == nil || !strings.Contains(err.Error(), "another join secret") {
		t.Errorf("got %v, want an error about the join secret", err)
	}
}
