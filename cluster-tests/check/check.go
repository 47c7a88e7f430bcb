// Package check verifies a cluster's guarantees by comparing the history of its clients with the logs of its shards.
//
// Replay checks every operation in linear time. The log gives the order in which commands were executed, so each response
// can be compared with the reference model's result, and the order itself with real time. Replay trusts the log position
// reported in a response only if the operation really is at that position. Porcupine checks linearizability without any log
// positions, which is so expensive that it can only check samples.
package check

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
)

// Entry is a committed entry of a shard's log, as one replica has it.
type Entry struct {
	Index, Term uint64
	// Type is the Raft log entry type. The zero value is raft.LogCommand.
	Type raft.LogType
	Data []byte
	// CommittedBy is a time by which the entry had certainly been committed, on the history's clock. It precedes every response to
	// the entry. Leases cannot be checked without it; see SetCommitTimes.
	CommittedBy time.Duration
}

// The kinds of violations.
const (
	KindResult          = "result"    // a response differs from the model's, or is wrong in any state
	KindLost            = "lost"      // an acknowledged operation is not in the log
	KindEffect          = "effect"    // a failed operation was executed
	KindOrder           = "order"     // the order of the log contradicts real time
	KindTime            = "time"      // a response's timestamp differs from the log's, or shard time deviates from the true time
	KindLog             = "log"       // a log cannot be executed
	KindInvariant       = "invariant" // the model violated one of its invariants, or a frame was executed twice
	KindPromise         = models.KindOverAdmission
	KindLease           = models.KindLease
	KindAgreement       = "agreement" // replicas have different logs or states
	KindWatch           = models.KindWatch
	KindPolicy          = models.KindPolicy
	KindSession         = models.KindSession
	KindFlag            = models.KindFlag
	KindSum             = models.KindSum
	KindRows            = "rows"            // a shard has rows that the model no longer has, or the reverse
	KindRestore         = "restore"         // the backup or the restored cluster differs from the original
	KindDurability      = "durability"      // synced data is gone after a crash
	KindHealth          = "health"          // a cluster without faults does not recover
	KindAvailability    = "service"         // operations failed although a majority was available
	KindNode            = "node"            // a node fails to start, to keep running or to stop
	KindLinearizability = "linearizability" // the history is not linearizable
)

// Violation describes a violated guarantee.
type Violation = models.Violation

// Report is the result of Replay.
type Report struct {
	Violations []Violation
	// Checked is how many responses were compared with the model's results. Definite, Failed and Unknown count all operations
	// by outcome.
	Checked, Definite, Failed, Unknown int
	// Executed is how many operations of unknown outcome are in the logs.
	Executed int
	// Local counts the operations that no shard received. LeaseDecisions counts the local operations that were checked against
	// leases, caches or events. Queries counts the operations that a shard served without a log entry.
	Local, LeaseDecisions, Queries int
	// Splits is how many shards split, and Moved how many operations a shard rejected as moved.
	Splits, Moved int
	// ByType breaks down the sum of Checked and LeaseDecisions by data type.
	ByType map[string]int
	// Unverifiable counts the queries that the model could not evaluate because it did not know which limits applied: the client
	// had never been checked before, or its policies had changed. UnverifiableOps lists those queries.
	Unverifiable    int
	UnverifiableOps []*history.Op
	// Rows has the number of rows of each shard at the end of its log, by data type.
	Rows map[uint32]map[uint8]int
	// MaxSweepLag is the longest time by which the expiry sweep of a row is overdue, measured at the end of each shard's log.
	MaxSweepLag time.Duration
}

func (r *Report) add(kind string, op *history.Op, format string, args ...any) {
	r.Violations = append(r.Violations, Violation{Kind: kind, Detail: fmt.Sprintf(format, args...), Op: op})
}

// replay holds the state of the shards while their logs are replayed, and the log position of each operation.
type replay struct {
	Report
	types          []models.Type
	shards         map[uint32]*models.Shard
	positions      []position
	oneShots       map[[16]byte][]models.Execution // by client ID, across all shards; see fsm.OneShotClientID
	emptyShard     *models.Shard                   // an empty shard, for checks of a response that need no state
	hasCommitTimes bool                            // the entries carry commit times (Entry.CommittedBy)
}

// position is the position of an operation in a shard's log.
type position struct {
	op    *history.Op
	shard uint32
	index uint64
	at    int // position in the entry; queries come after all commands
}

// afterEntry is the position.at of a query, which observes every command of its entry.
const afterEntry = math.MaxInt

// Replay checks all operations of a history against the logs of the shards, which must be complete from the first entry
// on. The log of a shard that a split created starts at the index after its parent's split entry. A parent always has a lower
// id than its children.
//
// It ignores the catalog, shard 0; see Merge and Watches. Operations of types without a model are skipped.
func Replay(types []models.Type, logs map[uint32][]Entry, ops []history.Op) *Report {
	r := &replay{types: types, shards: make(map[uint32]*models.Shard), emptyShard: models.NewShard(types, 0)}
	r.Rows = make(map[uint32]map[uint8]int)
	r.ByType = make(map[string]int)
	r.oneShots = make(map[[16]byte][]models.Execution)

	// Index the acknowledged operations by the log position that their responses report.
	type logPos struct {
		shard uint32
		index uint64
	}

	opsAt := make(map[logPos][]*history.Op)
	for i := range ops {
		if t := &ops[i].Trace; t.Index != 0 && ops[i].Outcome == history.Definite && r.emptyShard.ModelFor(&ops[i]) != nil {
			at := logPos{ops[i].Shard(), t.Index}
			opsAt[at] = append(opsAt[at], &ops[i])
		}
	}

	// Replay in order of shard ID, so that a parent creates its children before their logs are replayed.
	for _, id := range sortedKeys(logs) {
		if id == 0 {
			continue
		}
		if r.shards[id] == nil {
			r.shards[id] = models.NewShard(types, id)
		}

		s := r.shards[id]
		r.observeAndQuery(s, opsAt[logPos{id, s.SplitIndex}])

		for _, e := range logs[id] {
			data := e.Data
			if e.Type != raft.LogCommand {
				data = nil
			}
			if e.Index <= s.SplitIndex && len(data) == 0 {
				continue
			}

			s.CommittedBy, r.hasCommitTimes = e.CommittedBy, r.hasCommitTimes || e.CommittedBy != 0
			if err := s.Apply(e.Index, data); err != nil {
				r.add(KindLog, nil, "shard %d: %v", id, err)
				break
			}
			r.observeAndQuery(s, opsAt[logPos{id, e.Index}])
		}

		r.addChildren(s, logs)
		for client, done := range s.OneShots {
			r.oneShots[client] = append(r.oneShots[client], done...)
		}

		r.Rows[id], r.MaxSweepLag = s.Rows(), max(r.MaxSweepLag, s.SweepLag())
		for _, broken := range s.InvariantViolations() {
			r.add(KindInvariant, nil, "shard %d: %s", id, broken)
		}
	}

	for i := range ops {
		r.checkOp(&ops[i])
	}

	r.checkLocal(ops)
	r.checkRealTime()
	return &r.Report
}

func sortedKeys[V any](m map[uint32]V) []uint32 {
	keys := make([]uint32, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}

// observeAndQuery passes the operations that were served at the most recently applied log entry to their models, and checks
// the queries among them.
func (r *replay) observeAndQuery(s *models.Shard, ops []*history.Op) {
	for _, op := range ops {
		observer, ok := s.ModelFor(op).(models.Observer)
		if !ok || op.Trace.Query {
			continue
		}

		frame := r.frameOf(op)
		if op.Trace.Op >= len(frame) {
			continue
		}

		if frame[op.Trace.Op].Result.Code != fsm.Moved {
			observer.Observe(op, frame[op.Trace.Op:op.Trace.Op+1])
		} else if done := r.forwarded(op, frame); len(done) > 0 {
			observer.Observe(op, done)
		}
	}

	for _, op := range ops {
		if !op.Trace.Query {
			continue
		}

		r.positions = append(r.positions, position{op, s.ID, s.Index, afterEntry})
		r.checkTime(op, s.Now)
		r.Queries++
		if !s.CanServe(op) {
			r.add(KindResult, op, "shard %d served a query at entry %d, when it did not have the slot", s.ID, s.Index)
			continue
		}

		m := s.ModelFor(op)
		result, ok := m.Query(s.Now, op)
		if !ok {
			r.Unverifiable++
			r.UnverifiableOps = append(r.UnverifiableOps, op)
			continue
		}

		r.countChecked(op)
		if err := m.Compare(op, []models.Execution{{Shard: s.ID, Index: s.Index, Time: s.Now, Result: result}}); err != nil {
			r.add(KindResult, op, "query at entry %d: %v", s.Index, err)
		}
	}
}

func (r *replay) countChecked(op *history.Op) {
	r.Checked++
	r.ByType[op.Input.DataType()]++
}

func (r *replay) checkTime(op *history.Op, now fsm.Time) {
	if got := op.Trace.Time.UnixMilli(); got != int64(now) {
		r.add(KindTime, op, "the response has shard time %d, the log has %d", got, now)
	}
}

// checkOp compares the outcome of an operation with the logs.
func (r *replay) checkOp(op *history.Op) {
	switch op.Outcome {
	case history.Definite:
		r.Definite++
	case history.Failed:
		r.Failed++
	case history.Unknown:
		r.Unknown++
	}

	m := r.emptyShard.ModelFor(op)
	if m == nil {
		if !slices.ContainsFunc(r.types, func(t models.Type) bool { return t.Name == op.Input.DataType() }) {
			r.add(KindLog, op, "there is no data type %q", op.Input.DataType())
		}
		return
	}

	var err error
	if checker, ok := m.(models.ResponseChecker); ok {
		err = checker.CheckResponse(op)
	}
	if err != nil {
		r.add(KindResult, op, "%v", err)
	}

	// No shard received the operation, so it either did not succeed or was served by the SDK itself.
	if op.Trace.Shard == 0 {
		r.Local++
		local, ok := m.(models.LocalJudge)
		if op.Outcome == history.Definite && err == nil && !(ok && local.IsLocal(op)) {
			r.add(KindLost, op, "a shard must have served it, but the response does not say which")
		}
		return
	}

	s := r.shards[op.Trace.Shard]
	if s == nil || r.shards[op.Shard()] == nil {
		r.add(KindLog, op, "there is no log of its shard")
		return
	}

	if op.Trace.Query {
		if op.Trace.MovedTo != 0 {
			s = r.shards[op.Trace.MovedTo]
			r.Moved++
		}

		if op.Outcome == history.Definite && (op.Trace.Index < max(s.SplitIndex, 1) || op.Trace.Index > s.Index) {
			r.add(KindLost, op, "a query was served at entry %d, but the log goes from %d to %d", op.Trace.Index, s.SplitIndex, s.Index)
		}
		return
	}

	frame := r.frameOf(op)
	if frame == nil {
		if op.Outcome == history.Definite {
			r.add(KindLost, op, "acknowledged, but missing in the log")
		}
		return
	}

	if op.Trace.Op >= len(frame) {
		r.add(KindLog, op, "its frame has only %d operations", len(frame))
		return
	}

	// Find the execution that took effect: the one in the operation's own frame, or a forwarded copy after a split.
	own, steps := frame[op.Trace.Op], r.oneShots[oneShotClientID(op)]
	if own.Result.Code == fsm.Moved {
		r.Moved++
	}

	for _, x := range r.forwarded(op, frame) {
		if own.Executed() {
			r.add(KindInvariant, op, "forwarded to the shards %d and %d, and executed in both", own.Shard, x.Shard)
		}
		own = x
	}

	r.checkOnce(op, own, steps)
	done := r.executionsOf(op, own, steps)
	ordered := done
	if marker, ok := m.(models.Marker); ok && marker.EndsWithOptionalMark(done) {
		ordered = done[:len(done)-1]
	}

	for _, x := range ordered {
		r.positions = append(r.positions, position{op, x.Shard, x.Index, x.Place})
	}

	switch op.Outcome {
	case history.Unknown:
		r.Executed++
	case history.Failed:
		if len(done) == 1 && done[0].Result.Code == fsm.OK {
			r.add(KindEffect, op, "it failed, but was executed at entry %d: %s", done[0].Index, op.Error)
		}
	case history.Definite:
		if !r.shards[op.Shard()].Includes(own) || op.Trace.Index != own.Index {
			r.add(KindOrder, op, "the response has entry %d, but the log has the operation at %d of shard %d", op.Trace.Index, own.Index, own.Shard)
		}

		r.checkTime(op, own.Time)
		r.countChecked(op)
		if _, rejected := op.Output.(models.Rejection); !rejected && len(done) == 1 && done[0].Result.Code != fsm.OK {
			r.add(KindResult, op, "it succeeded, but the model rejects it: %s", done[0].Result.Code)
			return
		}

		if err := s.ModelFor(op).Compare(op, done); err != nil {
			r.add(KindResult, op, "at entry %d: %v", own.Index, err)
		}
	}
}

// checkLocal checks the results that the SDK served locally, from leases, caches and events.
func (r *replay) checkLocal(ops []history.Op) {
	if !r.hasCommitTimes {
		return
	}

	local := make(map[string][]*history.Op) // by data type
	clients := make(map[string][16]byte)    // the SDK client ID of each process
	for i := range ops {
		if ops[i].Trace.Shard == 0 {
			name := ops[i].Input.DataType()
			local[name] = append(local[name], &ops[i])
		} else {
			clients[ops[i].Process] = ops[i].Trace.Client
		}
	}

	clientOf := func(op *history.Op) (client [16]byte, ok bool) {
		client, ok = clients[op.Process]
		return client, ok
	}

	for _, id := range sortedKeys(r.shards) {
		for _, t := range r.types {
			m, ok := r.shards[id].Models[t.ID].(models.LocalJudge)
			if !ok {
				continue
			}

			judged, violations := m.JudgeLocal(id, local[t.Name], clientOf)
			r.LeaseDecisions += judged
			r.ByType[t.Name] += judged

			for _, b := range violations {
				r.add(b.Kind, nil, "shard %d: %s", id, b.Detail)
			}
		}
	}
}

// executionsOf returns the commands that were executed for an operation. Normally this is the operation's own command in its
// frame. If that command is a placeholder or was rejected as moved, the result is the steps that a node executed for the
// operation in other frames. If the model is a models.Stepper, it selects the decisive commands from both sources.
func (r *replay) executionsOf(op *history.Op, own models.Execution, steps []models.Execution) []models.Execution {
	stepper, stepped := r.emptyShard.ModelFor(op).(models.Stepper)
	var done []models.Execution

	if own.Executed() {
		if done = append(done, own); !stepped {
			return done
		}
	}

	done = append(done, steps...)
	if stepped {
		return stepper.Decisive(op, done)
	}
	return done
}

// checkRealTime checks real-time order: if one operation returned before another was called, it must come first in the log.
func (r *replay) checkRealTime() {
	byShard := make(map[uint32][]position)
	for _, p := range r.positions {
		byShard[p.shard] = append(byShard[p.shard], p)
	}

	r.addSplits(byShard)
	for _, id := range sortedKeys(byShard) {
		called := byShard[id]
		returned := slices.Clone(called)
		slices.SortFunc(called, func(a, b position) int { return int(a.op.Call - b.op.Call) })
		slices.SortFunc(returned, func(a, b position) int { return int(a.op.Return - b.op.Return) })

		var last *position // of the operations that returned before p was called, the latest in log order
		next := 0
		for i := range called {
			p := &called[i]
			for ; next < len(returned) && returned[next].op.Return < p.op.Call; next++ {
				if q := &returned[next]; q.op.Outcome == history.Definite && (last == nil || last.before(q)) {
					last = q
				}
			}

			if last != nil && p.before(last) {
				r.add(KindOrder, p.op, "called after the operation of %s at entry %d had returned at %s, but comes before it in the log, at entry %d",
					last.op.Process, last.index, last.op.Return, p.index)
			}
		}
	}
}

func (p *position) before(q *position) bool {
	return p.index < q.index || (p.index == q.index && p.at < q.at)
}
