package raftnet

import (
	"encoding/binary"
	"errors"
	"fmt"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// kind is the type of a frame. The values are part of the protocol between nodes and must not change.
type kind byte

const (
	kindAppend     kind = 1
	kindVote       kind = 2
	kindPreVote    kind = 3
	kindTimeoutNow kind = 4
	kindSnapshot   kind = 5
	kindTerms      kind = 6  // query for the terms of a node's replicas
	kindAnswer     kind = 64 // response to the request with the same id
	kindFailure    kind = 65 // error text instead of a response
)

// formatVersion is the first byte of every message.
const formatVersion = 1

// frame is a request or a response on the stream between two nodes.
type frame struct {
	kind     kind
	id       uint64 // id of the request in the stream
	group    uint32
	to, from string // replica ids; for kindTerms, to is empty and from is the node's id
	body     []byte
	patient  bool // whether it can wait for other frames before it is sent; not encoded
}

// append appends the frame's length and encoding.
func (f *frame) append(dst []byte) []byte {
	var head [64]byte
	h := append(head[:0], byte(f.kind))
	h = binary.AppendUvarint(h, f.id)
	h = binary.AppendUvarint(h, uint64(f.group))
	h = wire.AppendText(h, f.to)
	h = wire.AppendText(h, f.from)
	dst = binary.AppendUvarint(dst, uint64(len(h)+len(f.body)))
	return append(append(dst, h...), f.body...)
}

// readFrames calls take for each frame in a message. It does not return a list, because that could need many times the
// memory of the message. The bodies of the frames refer to b.
func readFrames(b []byte, take func(*frame) error) error {
	d := wire.NewDecoder(b)
	if version := d.Byte(); version != formatVersion && !d.Bad() {
		return fmt.Errorf("%w: message between nodes has format %d, but this node can only read %d: upgrade this node", wire.ErrCorrupt, version, formatVersion)
	}

	for len(d.Rest()) > 0 {
		in := wire.NewDecoder(d.Bytes(d.Count(1)))
		f := frame{kind: kind(in.Byte()), id: in.Uvarint(), group: in.Uint32(), to: in.Text(), from: in.Text()}
		f.body = in.Rest()
		if in.Bad() {
			return fmt.Errorf("%w: frame between nodes", wire.ErrCorrupt)
		}

		if err := take(&f); err != nil {
			return err
		}
	}

	return d.End("frames between nodes")
}

func appendHeader(dst []byte, h raft.RPCHeader) []byte {
	dst = append(dst, byte(h.ProtocolVersion))
	return wire.AppendText(wire.AppendText(dst, string(h.ID)), string(h.Addr))
}

func decodeHeader(d *wire.Decoder) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersion(d.Byte()), ID: data(d), Addr: data(d)}
}

// data decodes a byte slice. It returns nil for an empty one.
func data(d *wire.Decoder) []byte {
	if b := d.Bytes(d.Count(1)); len(b) > 0 {
		return b
	}
	return nil
}

func boolByte(b bool) byte {
	if b {
		return 1
	}
	return 0
}

// appendRequest appends the encoding of a request of the Raft library. It omits deprecated fields that are also in the
// header.
func appendRequest(dst []byte, request any) (kind, []byte) {
	switch q := request.(type) {
	case *raft.AppendEntriesRequest:
		dst = appendHeader(dst, q.RPCHeader)
		dst = binary.AppendUvarint(dst, q.Term)
		dst = binary.AppendUvarint(dst, q.PrevLogEntry)
		dst = binary.AppendUvarint(dst, q.PrevLogTerm)

		dst = binary.AppendUvarint(dst, q.LeaderCommitIndex)
		dst = binary.AppendUvarint(dst, uint64(len(q.Entries)))
		for _, l := range q.Entries {
			dst = appendLog(dst, l)
		}
		return kindAppend, dst
	case *raft.RequestVoteRequest:
		dst = appendHeader(dst, q.RPCHeader)
		dst = binary.AppendUvarint(dst, q.Term)
		dst = binary.AppendUvarint(dst, q.LastLogIndex)
		dst = binary.AppendUvarint(dst, q.LastLogTerm)
		return kindVote, append(dst, boolByte(q.LeadershipTransfer))
	case *raft.RequestPreVoteRequest:
		dst = appendHeader(dst, q.RPCHeader)
		dst = binary.AppendUvarint(dst, q.Term)
		dst = binary.AppendUvarint(dst, q.LastLogIndex)
		return kindPreVote, binary.AppendUvarint(dst, q.LastLogTerm)
	case *raft.TimeoutNowRequest:
		return kindTimeoutNow, appendHeader(dst, q.RPCHeader)
	case *raft.InstallSnapshotRequest:
		dst = appendHeader(dst, q.RPCHeader)
		dst = append(dst, byte(q.SnapshotVersion))
		dst = binary.AppendUvarint(dst, q.Term)
		dst = binary.AppendUvarint(dst, q.LastLogIndex)
		dst = binary.AppendUvarint(dst, q.LastLogTerm)
		dst = wire.AppendText(dst, string(q.Configuration))
		dst = binary.AppendUvarint(dst, q.ConfigurationIndex)
		dst = wire.AppendText(dst, string(q.Peers))
		return kindSnapshot, binary.AppendUvarint(dst, uint64(q.Size))
	}

	panic(fmt.Sprintf("raftnet: no encoding for %T", request))
}

func appendLog(dst []byte, l *raft.Log) []byte {
	dst = append(dst, byte(l.Type))
	dst = binary.AppendUvarint(dst, l.Index)
	dst = binary.AppendUvarint(dst, l.Term)
	var at int64

	if !l.AppendedAt.IsZero() {
		at = l.AppendedAt.UnixNano()
	}

	dst = binary.AppendVarint(dst, at)
	dst = wire.AppendText(dst, string(l.Extensions))
	dst = binary.AppendUvarint(dst, uint64(len(l.Data)))
	return append(dst, l.Data...)
}

const (
	minLogBytes = 6
	// maxTerm is the maximum term that is accepted. Elections never reach it. A replica adopts any higher term that it
	// receives. With the highest possible one, its group could never elect a leader again.
	maxTerm = 1 << 62
	// maxLogs is the maximum number of entries in a request. Raft sends far fewer. The limit bounds the memory that a
	// message with many tiny entries needs.
	maxLogs = 8192
)

func decodeLog(d *wire.Decoder) raft.Log {
	l := raft.Log{Type: raft.LogType(d.Byte()), Index: d.Uvarint(), Term: d.Uvarint()}
	if at := d.Varint(); at != 0 {
		l.AppendedAt = time.Unix(0, at)
	}
	l.Extensions, l.Data = data(d), data(d)
	return l
}

// checkLog returns an error for an entry that would make the Raft library panic, because the library trusts its peers.
func checkLog(l *raft.Log, index uint64) error {
	switch l.Type {
	case raft.LogCommand, raft.LogNoop, raft.LogBarrier:
	case raft.LogConfiguration:
		if !readableConfiguration(l.Data) {
			return fmt.Errorf("%w: configuration of a group", wire.ErrCorrupt)
		}
	default:
		return fmt.Errorf("%w: log entry of type %d", wire.ErrCorrupt, l.Type)
	}

	if l.Index != index {
		return fmt.Errorf("%w: log entry %d in the place of %d", wire.ErrCorrupt, l.Index, index)
	}
	return nil
}

// readableConfiguration reports whether raft.DecodeConfiguration can decode b. That function panics if it cannot.
func readableConfiguration(b []byte) (ok bool) {
	defer func() { ok = recover() == nil }()
	raft.DecodeConfiguration(b)
	return true
}

// decodeRequest decodes what appendRequest encoded. The request refers to b.
func decodeRequest(k kind, b []byte) (any, error) {
	d := wire.NewDecoder(b)
	h := decodeHeader(&d)
	var request any

	switch k {
	case kindAppend:
		q := &raft.AppendEntriesRequest{
			RPCHeader: h, Term: d.Uvarint(), PrevLogEntry: d.Uvarint(), PrevLogTerm: d.Uvarint(), LeaderCommitIndex: d.Uvarint(),
		}

		n := d.Count(minLogBytes)
		if n > maxLogs {
			return nil, fmt.Errorf("%w: append of %d entries", wire.ErrCorrupt, n)
		}

		if n > 0 {
			logs := make([]raft.Log, n)
			q.Entries = make([]*raft.Log, n)
			for i := range logs {
				logs[i] = decodeLog(&d)
				if err := checkLog(&logs[i], q.PrevLogEntry+uint64(i)+1); err != nil {
					return nil, err
				}
				q.Entries[i] = &logs[i]
			}
		}
		request = q
	case kindVote:
		request = &raft.RequestVoteRequest{
			RPCHeader: h, Term: d.Uvarint(), LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint(), LeadershipTransfer: d.Byte() == 1,
		}
	case kindPreVote:
		request = &raft.RequestPreVoteRequest{RPCHeader: h, Term: d.Uvarint(), LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint()}
	case kindTimeoutNow:
		request = &raft.TimeoutNowRequest{RPCHeader: h}
	case kindSnapshot:
		q := &raft.InstallSnapshotRequest{
			RPCHeader: h, SnapshotVersion: raft.SnapshotVersion(d.Byte()), Term: d.Uvarint(),
			LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint(), Configuration: data(&d), ConfigurationIndex: d.Uvarint(), Peers: data(&d),
		}

		size := d.Uvarint()
		if size > 1<<62 || (q.SnapshotVersion > 0 && !readableConfiguration(q.Configuration)) {
			d.Fail()
		}

		q.Size = int64(size)
		q.Leader = h.Addr
		request = q
	default:
		return nil, fmt.Errorf("%w: request of kind %d between nodes", wire.ErrCorrupt, k)
	}

	if term := termOf(request); term > maxTerm {
		return nil, fmt.Errorf("%w: term %d", wire.ErrCorrupt, term)
	}
	return request, d.End("request between nodes")
}

func termOf(request any) uint64 {
	switch q := request.(type) {
	case *raft.AppendEntriesRequest:
		return q.Term
	case *raft.RequestVoteRequest:
		return q.Term
	case *raft.RequestPreVoteRequest:
		return q.Term
	case *raft.InstallSnapshotRequest:
		return q.Term
	}
	return 0
}

// appendAnswer appends the encoding of a response of the Raft library.
func appendAnswer(dst []byte, answer any) ([]byte, error) {
	switch a := answer.(type) {
	case *raft.AppendEntriesResponse:
		dst = appendHeader(dst, a.RPCHeader)
		dst = binary.AppendUvarint(dst, a.Term)
		dst = binary.AppendUvarint(dst, a.LastLog)
		return append(dst, boolByte(a.Success), boolByte(a.NoRetryBackoff)), nil
	case *raft.RequestVoteResponse:
		dst = appendHeader(dst, a.RPCHeader)
		return append(binary.AppendUvarint(dst, a.Term), boolByte(a.Granted)), nil
	case *raft.RequestPreVoteResponse:
		dst = appendHeader(dst, a.RPCHeader)
		return append(binary.AppendUvarint(dst, a.Term), boolByte(a.Granted)), nil
	case *raft.TimeoutNowResponse:
		return appendHeader(dst, a.RPCHeader), nil
	case *raft.InstallSnapshotResponse:
		dst = appendHeader(dst, a.RPCHeader)
		return append(binary.AppendUvarint(dst, a.Term), boolByte(a.Success)), nil
	}

	return nil, fmt.Errorf("no encoding for %T", answer)
}

// decodeAnswer decodes what appendAnswer encoded. answer is the response object of the Raft library.
func decodeAnswer(b []byte, answer any) error {
	d := wire.NewDecoder(b)
	h := decodeHeader(&d)
	var term uint64
	switch a := answer.(type) {
	case *raft.AppendEntriesResponse:
		*a = raft.AppendEntriesResponse{RPCHeader: h, Term: d.Uvarint(), LastLog: d.Uvarint(), Success: d.Byte() == 1, NoRetryBackoff: d.Byte() == 1}
		term = a.Term
	case *raft.RequestVoteResponse:
		*a = raft.RequestVoteResponse{RPCHeader: h, Term: d.Uvarint(), Granted: d.Byte() == 1}
		term = a.Term
	case *raft.RequestPreVoteResponse:
		*a = raft.RequestPreVoteResponse{RPCHeader: h, Term: d.Uvarint(), Granted: d.Byte() == 1}
		term = a.Term
	case *raft.TimeoutNowResponse:
		*a = raft.TimeoutNowResponse{RPCHeader: h}
	case *raft.InstallSnapshotResponse:
		*a = raft.InstallSnapshotResponse{RPCHeader: h, Term: d.Uvarint(), Success: d.Byte() == 1}
		term = a.Term
	default:
		return errors.New("unknown answer")
	}

	if term > maxTerm {
		return fmt.Errorf("%w: term %d in an answer", wire.ErrCorrupt, term)
	}
	return d.End("answer between nodes")
}
