// Package models describes the data types to the tests of whole clusters. Each type has a reference model, which says
// what a shard must answer, and a load, which is what test clients do.
//
// Each type has a folder of its own, and package all lists them. A model is plain code without storage, caches or
// encodings of its state. It shares with the state machine only the encoding of requests and results.
package models

import (
	"math/rand/v2"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// Type is a data type.
type Type struct {
	// Name is what history.Input.DataType returns for operations of the type.
	Name string
	// ID is the number of the type's state machine. Model makes the reference model of one shard. Without a model, only
	// the load checks the answers.
	ID    uint8
	Model func() Model
	// Machine is required for a type with an ID and no model. It only tells which commands a split has moved: their
	// repetitions count among the commands of an entry, and so change the ids that other types make.
	Machine func() fsm.Type
	// Sim and Chaos make the load for simulated clusters and for real processes; nil for none. They may be the same.
	// Two different ones pay off if waiting matters: it costs nothing in a simulation, but real processes have only a
	// minute.
	Sim, Chaos func() Load
}

// Round is how many consecutive seeds Pick needs to use every load. The first seed of a round is a multiple of it.
const Round = 3

// Pick returns the types for the run of a seed. Only some keep their loads, because more would leave too few operations
// for each: the first one, whose leases and policies every run checks, and a third of the others. Each of the others has
// one run in every Round, in changing company.
func Pick(types []Type, seed uint64) []Type {
	others := loaded(types)[1:]
	rng := rand.New(rand.NewPCG(seed/Round, 0))
	rng.Shuffle(len(others), func(i, j int) { others[i], others[j] = others[j], others[i] })

	var names []string
	for place := int(seed % Round); place < len(others); place += Round {
		names = append(names, others[place])
	}
	return Only(types, names)
}

// Only returns all types, but only the first one and the named ones keep their loads. The others stay in the list, because
// nodes send commands of their own: the steps of a file are tasks.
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

// loaded returns the names of the types that have a load.
func loaded(types []Type) (names []string) {
	for _, t := range types {
		hasLoad := t.Sim != nil || t.Chaos != nil
		if hasLoad && !slices.Contains(names, t.Name) {
			names = append(names, t.Name)
		}
	}
	return names
}

// Model is the reference model of one data type in one shard. It only gets commands and operations of its type. Types
// that need more also implement Divider, Sweeper, Observer, Stepper, Marker, AnswerChecker, LocalJudge or InvariantChecker.
type Model interface {
	// Apply executes a command.
	Apply(m *Moment, call fsm.Call) (fsm.Result, error)
	// Query answers an operation that only reads, from the current state. It returns false if the model does not know
	// enough, such as which limits the server applied.
	Query(now fsm.Time, op *history.Op) (fsm.Result, bool)
	// Compare returns an error if a client's answer does not follow from the results of its commands, or of its query.
	Compare(op *history.Op, done []Execution) error
	// Rows returns how many rows the shard stores.
	Rows() int
}

// Sweeper is for types whose rows expire.
type Sweeper interface {
	// Sweep is called for a key at or after a time that was passed to Moment.Expire.
	Sweep(m *Moment, key string)
}

// Observer is for types whose commands contain more than the client's request, such as the limits that apply to it.
type Observer interface {
	// Observe gets the commands that an operation caused, in the order of the log.
	Observe(op *history.Op, done []Execution)
}

// Stepper is for types whose operations take several commands, of which some only prepare or find the way.
type Stepper interface {
	// Decisive returns the commands that decide the outcome of an operation. Model.Compare gets only these.
	Decisive(op *history.Op, steps []Execution) []Execution
}

// Marker is for types with marks: commands that only use up the number of a step. An abandoned attempt may send one
// after a retry has been answered.
type Marker interface {
	// EndsWithOptionalMark reports whether the last command of an operation is a mark that changed no row and that the
	// answer does not wait for. Its order is not checked.
	EndsWithOptionalMark(done []Execution) bool
}

// AnswerChecker is for types with answers that are wrong in any state.
type AnswerChecker interface {
	// CheckAnswer checks an answer by itself. The model that it is called on is empty.
	CheckAnswer(op *history.Op) error
}

// LocalJudge is for types whose clients get some answers without asking a shard: from leases, caches or events.
type LocalJudge interface {
	// IsLocal reports whether a client may have got this answer without asking a shard. All other answers must be in a log.
	IsLocal(op *history.Op) bool
	// JudgeLocal checks such answers at the end of a shard's log and returns how many it could check. holder returns
	// the SDK client that made an operation, and false if that is unknown.
	JudgeLocal(shard uint32, ops []*history.Op, holder func(op *history.Op) (client [16]byte, ok bool)) (judged int, broken []Violation)
}

// InvariantChecker is for types that promise more than correct answers, such as never to admit more than a limit
// allows.
type InvariantChecker interface {
	// BrokenInvariants describes the broken promises of the whole log.
	BrokenInvariants() []string
}

// Moment is the time and the position in the log at which a command is executed.
type Moment struct {
	Index  uint64
	Op     int // position in the entry
	Now    fsm.Time
	Client [16]byte      // the sender
	Told   time.Duration // when the entry was committed, on the clock of the history
	// OldRules means that the entry is from below fsm.RulesLevel.
	OldRules bool
	expire   func(key string, at fsm.Time)
}

// ID returns a number that no other command of the shard has.
func (m *Moment) ID() uint64 { return m.Index*fsm.MaxOps + uint64(m.Op) }

// Expire schedules a call of Sweeper.Sweep for key, at or after at.
func (m *Moment) Expire(key string, at fsm.Time) { m.expire(key, at) }

// Execution is a command that was executed, with the result that the model computed.
type Execution struct {
	Shard  uint32
	Slots  fsm.Slots // that the command touches; only known in shards that took part in a split
	Index  uint64
	Place  int // position among all commands of the entry, repeated frames included
	Time   fsm.Time
	Call   fsm.Call
	Result fsm.Result
}

// Executed reports whether the command ran: it was not a placeholder, and its slots had not moved.
func (x *Execution) Executed() bool {
	return x.Result.Code != fsm.Skipped && x.Result.Code != fsm.Moved
}
