// Package history records the operations of a cluster's clients and the responses that they received. As in Jepsen, each
// operation has a call time, a return time and one of three outcomes: definite, failed or unknown. Package check verifies a
// recorded history.
package history

import (
	"bufio"
	"cmp"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

// Outcome is what the client knows about the effect of its operation.
type Outcome uint8

const (
	// Unknown: the operation was executed once or not at all. This includes operations that have not returned.
	Unknown Outcome = iota
	// Definite: the operation was executed once, and Output is its response.
	Definite
	// Failed: the operation had no effect and will have none.
	Failed
)

var outcomeNames = [...]string{"unknown", "definite", "failed"}

func (o Outcome) String() string { return outcomeNames[o] }

// Input is the request, as the operation's data type defines it. It is saved as JSON.
type Input interface {
	// DataType returns the name of the data type. One history may mix several data types.
	DataType() string
	// Describe returns a short human-readable description of the request.
	Describe() string
}

// Op is one operation of one client.
type Op struct {
	// Process is the name of the logical client, which issues one operation at a time.
	Process string
	// Call and Return are on one monotonic clock that starts with the history. If the outcome is unknown, Return is the
	// end of the history, because the operation may take effect until then.
	Call, Return time.Duration
	// Ended is when the SDK call actually returned, or 0 if it never did. Unlike Return, it is not extended for an unknown outcome.
	Ended   time.Duration
	Outcome Outcome
	Trace   client.Trace
	Input   Input
	Output  any // as the data type's model expects it; nil unless the outcome is definite
	Error   string
}

// Shard returns the shard that served the operation. Trace.Index and Trace.Time refer to this shard.
func (op *Op) Shard() uint32 { return cmp.Or(op.Trace.MovedTo, op.Trace.Shard) }

// History collects operations. Its methods are safe for concurrent use.
type History struct {
	begin time.Time

	mu  sync.Mutex
	ops []*Op
	// counts has the number of operations by data type.
	counts map[string]int
}

// New starts a history.
func New() *History { return &History{begin: time.Now(), counts: make(map[string]int)} }

// Start returns when the history began. The times of its operations are relative to it.
func (h *History) Start() time.Time { return h.begin }

// Pending is an operation that has been called and has not returned.
type Pending struct {
	h  *History
	op *Op
}

// Begin records a call. If End is never called, the outcome is unknown.
func (h *History) Begin(process string, input Input) *Pending {
	h.mu.Lock()
	defer h.mu.Unlock()
	op := &Op{Process: process, Call: time.Since(h.begin), Input: input}
	h.ops = append(h.ops, op)
	h.counts[input.DataType()]++
	return &Pending{h, op}
}

// Counts returns how many operations have been called so far, by data type.
func (h *History) Counts() map[string]int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return maps.Clone(h.counts)
}

// End records the result that the SDK returned.
func (p *Pending) End(output any, trace client.Trace, err error) {
	p.h.mu.Lock()
	defer p.h.mu.Unlock()

	p.op.Return = time.Since(p.h.begin)
	p.op.Trace = trace
	p.op.Ended = p.op.Return

	switch {
	case err == nil:
		p.op.Outcome = Definite
		p.op.Output = output
	case errors.Is(err, client.ErrOutcomeUnknown):
		p.op.Outcome, p.op.Error = Unknown, err.Error()
	default:
		p.op.Outcome, p.op.Error = Failed, err.Error()
	}
}

// Ops returns the operations so far, in the order of their calls.
func (h *History) Ops() []Op {
	h.mu.Lock()
	defer h.mu.Unlock()

	end := time.Since(h.begin)
	ops := make([]Op, len(h.ops))
	for i, op := range h.ops {
		ops[i] = *op
		if op.Outcome == Unknown {
			ops[i].Return = end
		}
	}
	return ops
}

// File is the name of the file that Save writes.
const File = "history.jsonl"

// line is a saved operation: one JSON object per line.
type line struct {
	Process string     `json:"process"`
	CallNS  int64      `json:"call_ns"`
	EndNS   int64      `json:"return_ns"`
	Outcome string     `json:"outcome"`
	Shard   uint32     `json:"shard,omitempty"`
	MovedTo uint32     `json:"moved_to,omitempty"`
	Client  string     `json:"client,omitempty"`
	Seq     uint64     `json:"seq,omitempty"`
	Op      int        `json:"op,omitempty"`
	Query   bool       `json:"query,omitempty"`
	Index   uint64     `json:"index,omitempty"`
	Time    *time.Time `json:"time,omitempty"`
	Type    string     `json:"type"`
	Input   Input      `json:"input"`
	Output  any        `json:"output,omitempty"`
	Error   string     `json:"error,omitempty"`
}

// Save writes the operations to File in dir, one JSON object per line, for debugging.
func Save(dir string, ops []Op) (err error) {
	f, err := os.Create(filepath.Join(dir, File))
	if err != nil {
		return fmt.Errorf("save history: %w", err)
	}
	defer func() { err = errors.Join(err, f.Close()) }()

	w := bufio.NewWriter(f)
	enc := json.NewEncoder(w)
	for _, op := range ops {
		l := line{
			Process: op.Process, CallNS: int64(op.Call), EndNS: int64(op.Return), Outcome: op.Outcome.String(),
			Shard: op.Trace.Shard, MovedTo: op.Trace.MovedTo, Seq: op.Trace.Seq, Op: op.Trace.Op, Query: op.Trace.Query, Index: op.Trace.Index,
			Type: op.Input.DataType(), Input: op.Input, Output: op.Output, Error: op.Error,
		}

		if op.Trace.Shard != 0 {
			l.Client = hex.EncodeToString(op.Trace.Client[:])
		}
		if op.Trace.Index != 0 {
			l.Time = &op.Trace.Time
		}
		if err := enc.Encode(l); err != nil {
			return fmt.Errorf("save history: operation of %s: %w", op.Process, err)
		}
	}

	return w.Flush()
}
