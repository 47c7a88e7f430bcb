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
	kindTerms      kind = 6  // asks for the current terms of a node's replicas
	kindResponse   kind = 64 // response to the request with the same id
	kindFailure    kind = 65 // error response; the body is the error's text
)

// formatVersion is the first byte of every gRPC message that carries frames. Length-prefixed frames follow it.
const formatVersion = 1

// frame is a request or a response on the stream between two nodes.
type frame struct {
	kind       kind
	id         uint64 // matches a response to its request; unique within a stream
	group      uint32
	to, from   string // replica ids; for kindTerms, to is empty and from is the node's id
	body       []byte
	deferrable bool // sending may be delayed until the next tick (see queue.pushDeferred); not encoded
}

// append appends the frame to dst as a uvarint length followed by kind, id, group, to, from and body.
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

// readFrames calls visit for each frame in the message b, and stops at the first error. It uses a callback
// because a slice of all frames, if they are tiny, could need many times the memory of the message. The frames' bodies alias b.
func readFrames(b []byte, visit func(*frame) error) error {
	d := wire.NewDecoder(b)
	if version := d.Byte(); version != formatVersion && !d.Failed() {
		return fmt.Errorf("%w: message between nodes has format %d, but this node can only read %d: upgrade this node",
			wire.ErrCorrupt, version, formatVersion)
	}

	for len(d.Rest()) > 0 {
		fields := wire.NewDecoder(d.Bytes(d.Count(1)))
		f := frame{kind: kind(fields.Byte()), id: fields.Uvarint(), group: fields.Uint32(), to: fields.Text(), from: fields.Text()}
		f.body = fields.Rest()
		if fields.Failed() {
			return fmt.Errorf("%w: frame between nodes", wire.ErrCorrupt)
		}

		if err := visit(&f); err != nil {
			return err
		}
	}

	return d.Finish("frames between nodes")
}

func appendHeader(dst []byte, h raft.RPCHeader) []byte {
	dst = append(dst, byte(h.ProtocolVersion))
	return wire.AppendText(wire.AppendText(dst, string(h.ID)), string(h.Addr))
}

func decodeHeader(d *wire.Decoder) raft.RPCHeader {
	return raft.RPCHeader{ProtocolVersion: raft.ProtocolVersion(d.Byte()), ID: decodeBytes(d), Addr: decodeBytes(d)}
}

// decodeBytes decodes a length-prefixed byte slice, which aliases the decoder's input. It returns nil if the length is 0.
func decodeBytes(d *wire.Decoder) []byte {
	if b := d.Bytes(d.Count(1)); len(b) > 0 {
		return b
	}
	return nil
}

// appendRequest appends the encoding of a Raft request to dst and returns the frame kind for it. Deprecated fields that
// duplicate the RPC header are omitted. It panics on an unknown request type.
func appendRequest(dst []byte, request any) (kind, []byte) {
	switch req := request.(type) {
	case *raft.AppendEntriesRequest:
		dst = appendHeader(dst, req.RPCHeader)
		dst = binary.AppendUvarint(dst, req.Term)
		dst = binary.AppendUvarint(dst, req.PrevLogEntry)
		dst = binary.AppendUvarint(dst, req.PrevLogTerm)
		dst = binary.AppendUvarint(dst, req.LeaderCommitIndex)
		dst = binary.AppendUvarint(dst, uint64(len(req.Entries)))
		for _, l := range req.Entries {
			dst = appendLog(dst, l)
		}
		return kindAppend, dst
	case *raft.RequestVoteRequest:
		dst = appendHeader(dst, req.RPCHeader)
		dst = binary.AppendUvarint(dst, req.Term)
		dst = binary.AppendUvarint(dst, req.LastLogIndex)
		dst = binary.AppendUvarint(dst, req.LastLogTerm)
		return kindVote, append(dst, wire.Bit(req.LeadershipTransfer, 1))
	case *raft.RequestPreVoteRequest:
		dst = appendHeader(dst, req.RPCHeader)
		dst = binary.AppendUvarint(dst, req.Term)
		dst = binary.AppendUvarint(dst, req.LastLogIndex)
		return kindPreVote, binary.AppendUvarint(dst, req.LastLogTerm)
	case *raft.TimeoutNowRequest:
		return kindTimeoutNow, appendHeader(dst, req.RPCHeader)
	case *raft.InstallSnapshotRequest:
		dst = appendHeader(dst, req.RPCHeader)
		dst = append(dst, byte(req.SnapshotVersion))
		dst = binary.AppendUvarint(dst, req.Term)
		dst = binary.AppendUvarint(dst, req.LastLogIndex)
		dst = binary.AppendUvarint(dst, req.LastLogTerm)
		dst = wire.AppendText(dst, string(req.Configuration))
		dst = binary.AppendUvarint(dst, req.ConfigurationIndex)
		dst = wire.AppendText(dst, string(req.Peers))
		return kindSnapshot, binary.AppendUvarint(dst, uint64(req.Size))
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
	// minLogBytes is the size of the smallest encoded log entry: one byte for each of its fields.
	minLogBytes = 6
	// maxTerm is the highest term accepted from a peer; real elections never reach it. A replica adopts any higher term
	// that it sees, so a forged term of MaxUint64 would leave its group unable to elect a leader ever again.
	maxTerm = 1 << 62
	// maxSnapshotBytes is the largest snapshot size accepted from a peer. It keeps the size within an int64.
	maxSnapshotBytes = 1 << 62
	// maxEntriesPerAppend is the maximum number of entries in a request; Raft sends far fewer. It bounds the memory needed to decode
	// a message with many tiny entries.
	maxEntriesPerAppend = 8192
)

func decodeLog(d *wire.Decoder) raft.Log {
	l := raft.Log{Type: raft.LogType(d.Byte()), Index: d.Uvarint(), Term: d.Uvarint()}
	if at := d.Varint(); at != 0 {
		l.AppendedAt = time.Unix(0, at)
	}
	l.Extensions = decodeBytes(d)
	l.Data = decodeBytes(d)
	return l
}

// validateLogEntry validates a Raft log entry that is expected at the given index. The Raft library trusts its peers, and can panic on a
// malformed entry.
func validateLogEntry(l *raft.Log, index uint64) error {
	switch l.Type {
	case raft.LogCommand, raft.LogNoop, raft.LogBarrier:
	case raft.LogConfiguration:
		if !validConfiguration(l.Data) {
			return fmt.Errorf("%w: Raft configuration entry", wire.ErrCorrupt)
		}
	default:
		return fmt.Errorf("%w: log entry of type %d", wire.ErrCorrupt, l.Type)
	}

	if l.Index != index {
		return fmt.Errorf("%w: log entry has index %d, expected %d", wire.ErrCorrupt, l.Index, index)
	}
	return nil
}

// validConfiguration reports whether raft.DecodeConfiguration, which panics on invalid input, can decode b.
func validConfiguration(b []byte) (ok bool) {
	defer func() { ok = recover() == nil }()
	raft.DecodeConfiguration(b)
	return true
}

// decodeRequest decodes and validates a request encoded by appendRequest. The result aliases b.
func decodeRequest(k kind, b []byte) (any, error) {
	d := wire.NewDecoder(b)
	h := decodeHeader(&d)

	var request any
	switch k {
	case kindAppend:
		req := &raft.AppendEntriesRequest{
			RPCHeader: h, Term: d.Uvarint(), PrevLogEntry: d.Uvarint(), PrevLogTerm: d.Uvarint(), LeaderCommitIndex: d.Uvarint(),
		}

		n := d.Count(minLogBytes)
		if n > maxEntriesPerAppend {
			return nil, fmt.Errorf("%w: append of %d entries", wire.ErrCorrupt, n)
		}

		if n > 0 {
			logs := make([]raft.Log, n)
			req.Entries = make([]*raft.Log, n)
			for i := range logs {
				logs[i] = decodeLog(&d)
				if err := validateLogEntry(&logs[i], req.PrevLogEntry+uint64(i)+1); err != nil {
					return nil, err
				}
				req.Entries[i] = &logs[i]
			}
		}
		request = req
	case kindVote:
		request = &raft.RequestVoteRequest{
			RPCHeader: h, Term: d.Uvarint(), LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint(), LeadershipTransfer: d.Byte() == 1,
		}
	case kindPreVote:
		request = &raft.RequestPreVoteRequest{RPCHeader: h, Term: d.Uvarint(), LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint()}
	case kindTimeoutNow:
		request = &raft.TimeoutNowRequest{RPCHeader: h}
	case kindSnapshot:
		req := &raft.InstallSnapshotRequest{
			RPCHeader: h, SnapshotVersion: raft.SnapshotVersion(d.Byte()), Term: d.Uvarint(),
			LastLogIndex: d.Uvarint(), LastLogTerm: d.Uvarint(),
			Configuration: decodeBytes(&d), ConfigurationIndex: d.Uvarint(), Peers: decodeBytes(&d),
		}

		size := d.Uvarint()
		hasConfiguration := req.SnapshotVersion > 0
		if size > maxSnapshotBytes || (hasConfiguration && !validConfiguration(req.Configuration)) {
			d.Fail()
		}

		req.Size = int64(size)
		req.Leader = h.Addr
		request = req
	default:
		return nil, fmt.Errorf("%w: request of kind %d between nodes", wire.ErrCorrupt, k)
	}

	if term := termOf(request); term > maxTerm {
		return nil, fmt.Errorf("%w: term %d", wire.ErrCorrupt, term)
	}
	return request, d.Finish("request between nodes")
}

// termOf returns the term of a Raft request, or 0 if the request has none.
func termOf(request any) uint64 {
	switch req := request.(type) {
	case *raft.AppendEntriesRequest:
		return req.Term
	case *raft.RequestVoteRequest:
		return req.Term
	case *raft.RequestPreVoteRequest:
		return req.Term
	case *raft.InstallSnapshotRequest:
		return req.Term
	}
	return 0
}

// appendResponse appends the encoding of a Raft response to dst.
func appendResponse(dst []byte, response any) ([]byte, error) {
	switch resp := response.(type) {
	case *raft.AppendEntriesResponse:
		dst = appendHeader(dst, resp.RPCHeader)
		dst = binary.AppendUvarint(dst, resp.Term)
		dst = binary.AppendUvarint(dst, resp.LastLog)
		return append(dst, wire.Bit(resp.Success, 1), wire.Bit(resp.NoRetryBackoff, 1)), nil
	case *raft.RequestVoteResponse:
		dst = appendHeader(dst, resp.RPCHeader)
		return append(binary.AppendUvarint(dst, resp.Term), wire.Bit(resp.Granted, 1)), nil
	case *raft.RequestPreVoteResponse:
		dst = appendHeader(dst, resp.RPCHeader)
		return append(binary.AppendUvarint(dst, resp.Term), wire.Bit(resp.Granted, 1)), nil
	case *raft.TimeoutNowResponse:
		return appendHeader(dst, resp.RPCHeader), nil
	case *raft.InstallSnapshotResponse:
		dst = appendHeader(dst, resp.RPCHeader)
		return append(binary.AppendUvarint(dst, resp.Term), wire.Bit(resp.Success, 1)), nil
	}

	return nil, fmt.Errorf("no encoding for %T", response)
}

// decodeResponse decodes b, as encoded by appendResponse, into response, which must point to the matching Raft type.
func decodeResponse(b []byte, response any) error {
	d := wire.NewDecoder(b)
	h := decodeHeader(&d)

	var term uint64
	switch resp := response.(type) {
	case *raft.AppendEntriesResponse:
		*resp = raft.AppendEntriesResponse{
			RPCHeader: h, Term: d.Uvarint(), LastLog: d.Uvarint(), Success: d.Byte() == 1, NoRetryBackoff: d.Byte() == 1,
		}
		term = resp.Term
	case *raft.RequestVoteResponse:
		*resp = raft.RequestVoteResponse{RPCHeader: h, Term: d.Uvarint(), Granted: d.Byte() == 1}
		term = resp.Term
	case *raft.RequestPreVoteResponse:
		*resp = raft.RequestPreVoteResponse{RPCHeader: h, Term: d.Uvarint(), Granted: d.Byte() == 1}
		term = resp.Term
	case *raft.TimeoutNowResponse:
		*resp = raft.TimeoutNowResponse{RPCHeader: h}
	case *raft.InstallSnapshotResponse:
		*resp = raft.InstallSnapshotResponse{RPCHeader: h, Term: d.Uvarint(), Success: d.Byte() == 1}
		term = resp.Term
	default:
		return errors.New("unknown response type")
	}

	if term > maxTerm {
		return fmt.Errorf("%w: term %d in a response", wire.ErrCorrupt, term)
	}
	return d.Finish("response between nodes")
}
