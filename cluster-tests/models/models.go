// Package models describes the data types to the cluster tests. Each type has a reference model, which computes the
// results that a shard must return, and a workload (Load), which generates client operations.
//
// Each type has its own subpackage, and package all lists them. A model is simple code with no storage, caches or state
// encoding. The only code it shares with the state machine is the encoding of requests and results.
package models

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Type describes a data type to the cluster tests.
type Type struct {
	// Name is what history.Input.DataType returns for operations of the type.
	Name string
	// ID is the type ID of the state machine. Model creates the reference model for one shard. If Model is nil, only the
	// workload checks the responses.
	ID    uint8
	Model func() Model
	// Machine creates the real state machine, and is required for a type that has an ID but no model. It is used only to
	// determine which commands touch hash slots that a split has moved. That matters because retries of those commands take up
	// positions in a log entry, and other types derive IDs from those positions.
	Machine func() fsm.Type
	// Sim and Chaos create the workload for simulated clusters and for real processes; nil means none. They may be the same.
	// Separate workloads are useful when a type needs long waits, which are free in virtual time, whereas a run against real
	// processes lasts only a minute.
	Sim, Chaos func() Load
}

// SeedsPerRound is the number of consecutive seeds that Pick needs to select every workload once. A round starts at a seed that is a
// multiple of SeedsPerRound.
const SeedsPerRound = 3

// Pick returns the types for a seed's run. Running every workload would leave too few operations for each, so only some
// types keep theirs: the first type, whose leases and policies every run checks, and a third of the others. Each of the
// others runs once in SeedsPerRound seeds, in a different random combination each time.
func Pick(types []Type, seed uint64) []Type {
	others := namesWithLoad(types)[1:]
	rng := rand.New(rand.NewPCG(seed/SeedsPerRound, 0))
	rng.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })

	var names []string
	for place := int(seed % SeedsPerRound); place < len(others); place += SeedsPerRound {
		names = append(names, others[place])
	}
	return Only(types, names)
}

// Only returns all types, but removes the workload from all except the first type and the named ones. The others remain
// in the list because nodes issue commands of their own; for example, a file's processing steps are queue tasks.
func Only(types []Type, names []string) []Type {
	kept := slices.Clone(types)
	for i, t := range kept {
		if t.Name != types[0].Name && !slices.Contains(names, t.Name) {
			kept[i].Sim = nil
			kept[i].Chaos = nil
		}
	}
	return kept
}

// namesWithLoad returns the names of the types that have a workload, without duplicates.
func namesWithLoad(types []Type) (names []string) {
	for _, t := range types {
		hasLoad := t.Sim != nil || t.Chaos != nil
		if hasLoad && !slices.Contains(names, t.Name) {
			names = append(names, t.Name)
		}
	}
	return names
}

// Model is the reference model of one data type in one shard. It receives only commands and operations of its type. A
// Model may also implement Divider, Sweeper, Observer, Stepper, Marker, ResponseChecker, LocalJudge or InvariantChecker.
type Model interface {
	// Apply executes a command.
	Apply(m *ExecContext, call fsm.Call) (fsm.Result, error)
	// Query evaluates a read-only operation against the current state. It returns false if the model lacks information, such
	// as which limits the server applied.
	Query(now fsm.Time, op *history.Op) (fsm.Result, bool)
	// Compare returns an error if the response in op does not match the model's results. done contains the operation's executed
	// commands or, for a read, the evaluated query.
	Compare(op *history.Op, done []Execution) error
	// Rows returns how many rows the shard stores.
	Rows() int
}

// Sweeper is implemented by models whose rows expire.
type Sweeper interface {
	// Sweep is called for a key once the time that ExecContext.ScheduleSweep scheduled for it has been reached.
	Sweep(m *ExecContext, key string)
}

// Observer is implemented by models whose commands contain more than the client's request, such as the limits that apply to
// it.
type Observer interface {
	// Observe receives the commands that an operation caused, in log order.
	Observe(op *history.Op, done []Execution)
}

// Stepper is implemented by models whose operations take several commands, some of which are only preparation or lookups.
type Stepper interface {
	// Decisive returns the commands that decide the outcome of an operation. Model.Compare gets only these.
	Decisive(op *history.Op, steps []Execution) []Execution
}

// Marker is implemented by models whose multi-step operations use marks. A mark is a command that changes no row and only
// consumes a step number. An abandoned attempt may send its mark after a retry has already returned to the client.
type Marker interface {
	// EndsWithOptionalMark reports whether the last command of an operation is a mark that the response does not wait for. Such
	// a command is exempt from the real-time order check.
	EndsWithOptionalMark(done []Execution) bool
}

// ResponseChecker is implemented by models that can recognize some responses as wrong regardless of state.
type ResponseChecker interface {
	// CheckResponse checks a response in isolation. It is called on an empty model.
	CheckResponse(op *history.Op) error
}

// LocalJudge is implemented by models whose SDK serves some results locally, from leases, caches or events.
type LocalJudge interface {
	// IsLocal reports whether the SDK may have served this result without contacting a shard. All other results must be in a log.
	IsLocal(op *history.Op) bool
	// JudgeLocal checks the locally served results at the end of a shard's log and returns how many it could check. clientOf
	// returns the SDK client that issued an operation, or false if the client is unknown.
	JudgeLocal(shard uint32, ops []*history.Op, clientOf func(op *history.Op) (client [16]byte, ok bool)) (judged int, violations []Violation)
}

// InvariantChecker is implemented by models with guarantees beyond correct responses, such as never admitting more than a
// limit allows.
type InvariantChecker interface {
	// BrokenInvariants describes every invariant violation in the log.
	BrokenInvariants() []string
}

// ExecContext is the time and the position in the log at which a command is executed.
type ExecContext struct {
	Index       uint64
	Op          int // position among the commands that the entry executes
	Now         fsm.Time
	Client      [16]byte      // the client that originally sent the command
	CommittedBy time.Duration // when the entry was committed, as an offset from the start of the history
	// OldRules is set if the log entry was written at a feature level below fsm.RulesLevel, so the model must apply the behaviour
	// of earlier releases.
	OldRules bool
	Level    int // the feature level at which the log entry was written
	expire   func(key string, at fsm.Time)
	cancel   func(key string, at fsm.Time)
}

// ID returns an identifier for the command that is unique within the shard.
func (m *ExecContext) ID() uint64 { return m.Index*fsm.MaxOps + uint64(m.Op) }

// ScheduleSweep schedules a call of Sweeper.Sweep for key, at or after at.
func (m *ExecContext) ScheduleSweep(key string, at fsm.Time) { m.expire(key, at) }

// CancelSweep undoes ScheduleSweep(key, at). It does nothing if no such sweep is pending.
func (m *ExecContext) CancelSweep(key string, at fsm.Time) { m.cancel(key, at) }

// Execution is a command that was executed, with the result that the model computed.
type Execution struct {
	Shard  uint32
	Slots  fsm.SlotRange // the slots that the command touches; known only in shards that took part in a split
	Index  uint64
	Place  int // position among all commands of the entry, including those of duplicate frames
	Time   fsm.Time
	Call   fsm.Call
	Result fsm.Result
}

// Executed reports whether the command ran: it was not a placeholder, and its slots had not moved.
func (x *Execution) Executed() bool {
	return x.Result.Code != fsm.Skipped && x.Result.Code != fsm.Moved
}
