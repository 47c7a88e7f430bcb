package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// Outcome is the result of applying one log entry.
type Outcome struct {
	Index  uint64
	Time   Time
	Frames []FrameOutcome
	// Events were emitted by the entry's commands.
	Events []Event
	// Quiet is true if the entry has frames and none of their commands changes a row that nodes keep in memory; see Type.Quiet.
	Quiet bool
	// Split is true if the shard split at this entry.
	Split bool
}

// Event is a message from a command to clients that watch the shard.
type Event struct {
	Type uint8
	Body []byte
}

// FrameOutcome is the result of one frame.
type FrameOutcome struct {
	// Code is OK if the frame was executed, now or earlier. Otherwise the frame had no effect and Message says why.
	Code    Code
	Message string
	// Replayed is true if the frame is a duplicate and Results come from the client's window.
	Replayed bool
	// Index and Time are the log index and shard time at which the frame was first executed, or at which it was rejected.
	Index   uint64
	Time    Time
	Results []Result
}

// Err returns nil if the frame was executed, and otherwise an *Error.
func (o *FrameOutcome) Err() error {
	if o.Code == OK {
		return nil
	}
	return &Error{Code: o.Code, Message: o.Message}
}

// AppendFrameOutcome appends o to dst in the wire format used between nodes.
func AppendFrameOutcome(dst []byte, o *FrameOutcome) []byte {
	dst = append(dst, byte(o.Code), wire.Bit(o.Replayed, 1))
	dst = binary.AppendUvarint(dst, o.Index)
	dst = binary.AppendVarint(dst, int64(o.Time))
	dst = wire.AppendText(dst, o.Message)
	return AppendResults(dst, o.Results)
}

// DecodeFrameOutcome decodes an outcome at the start of b and returns the rest of b. The results alias b.
func DecodeFrameOutcome(b []byte) (FrameOutcome, []byte, error) {
	d := wire.NewDecoder(b)
	o := FrameOutcome{Code: Code(d.Byte()), Replayed: d.Byte() == 1, Index: d.Uvarint(), Time: Time(d.Varint())}
	o.Message = d.Text()
	o.Results = decodeResults(&d)

	if d.Failed() {
		return FrameOutcome{}, nil, fmt.Errorf("%w: frame outcome", ErrCorrupt)
	}
	return o, d.Rest(), nil
}

// AppendResults appends the number of results, then the code, length and body of each.
func AppendResults(dst []byte, results []Result) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(results)))
	for _, r := range results {
		dst = append(dst, byte(r.Code))
		dst = binary.AppendUvarint(dst, uint64(len(r.Body)))
		dst = append(dst, r.Body...)
	}
	return dst
}

// DecodeResults decodes results. Trailing bytes are an error. The bodies alias b.
func DecodeResults(b []byte) ([]Result, error) {
	d := wire.NewDecoder(b)
	results := decodeResults(&d)
	return results, d.Finish("results")
}

func decodeResults(d *wire.Decoder) []Result {
	n := d.Count(2)
	if n == 0 {
		return nil
	}

	results := make([]Result, n)
	for i := range results {
		results[i].Code = Code(d.Byte())
		results[i].Body = d.Bytes(d.Count(1))
	}
	return results
}
