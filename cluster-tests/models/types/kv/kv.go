// Package kv provides the reference model of key-value entries, and two workloads: one for the SDK, which the model checks against the
// logs, and one for the Redis protocol, which porcupine checks from the replies alone.
package kv

import (
	"cmp"
	"fmt"
	"math"
	"math/big"
	"regexp"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/kv"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

const name = "kv"

// Type returns the model and the SDK workload for key-value entries.
func Type() models.Type {
	newLoad := func() models.Load { return load{} }
	return models.Type{Name: name, ID: pb.TypeID, Model: newModel, Sim: newLoad, Chaos: newLoad}
}

type entry struct {
	value   string
	expires fsm.Time // 0 means never
}

// deadline returns the expiry in a form that can be compared: no expiry is later than any time.
func (e entry) deadline() uint64 { return cmp.Or(uint64(e.expires), math.MaxUint64) }

func (e entry) isLive(now fsm.Time) bool { return e.deadline() > uint64(now) }

// size returns what an entry counts toward the quota, in bytes.
func (e entry) size(key string) int64 { return int64(len(key) + len(e.value) + 64) }

// usage is a shard's contribution to the usage. The parent of a split keeps all of it.
type usage struct{ entries, bytes int64 }

// model omits the limits on the size of results, which the small values of the workloads never reach.
type model struct {
	models.Messages
	entries map[string]entry // including those that have expired but were not swept yet
	usage   usage
}

func newModel() models.Model {
	m := &model{entries: make(map[string]entry)}
	transact := models.On(m.transact)
	m.Messages = models.Messages{machine.OpWrite: transact, machine.OpDelete: transact, machine.OpRead: transact}
	return m
}

func (m *model) transact(at *models.ExecContext, t *pb.Transaction) (*pb.Outcomes, error) {
	result := &pb.Outcomes{NowMs: int64(at.Now)}
	written := make(map[string]*entry) // nil for a deleted key
	for _, a := range t.Actions {
		current, isWritten := written[a.Key]
		if e, ok := m.entries[a.Key]; !isWritten && ok && e.isLive(at.Now) {
			current = &e
		}

		next, outcome := act(a, current, at.Now)
		if outcome.Applied {
			written[a.Key] = next
		}
		result.Outcomes = append(result.Outcomes, outcome)
	}

	for key, next := range written {
		if old, ok := m.entries[key]; ok {
			result.Growth -= old.size(key)
		}
		if next != nil {
			result.Growth += next.size(key)
		}
	}
	if t.MaxGrowth != nil && result.Growth > *t.MaxGrowth {
		return nil, fsm.Errorf(fsm.Exhausted, "over quota")
	}

	for key, next := range written {
		m.remove(at, key)
		if next != nil {
			m.add(at, key, *next)
		}
	}
	return result, nil
}

// act returns the entry after an action, and the action's outcome. A nil entry is an absent key.
func act(a *pb.Action, old *entry, now fsm.Time) (*entry, *pb.Outcome) {
	before := *cmp.Or(old, &entry{})
	out := &pb.Outcome{Existed: old != nil, OldLength: uint32(len(before.value)), ExpiresAtMs: int64(before.expires)}
	if a.ReturnsValue {
		out.OldValue = []byte(before.value)
	}

	after := entry{before.value, requestedExpiry(a, before, now)}
	if !applies(a, old, after) {
		return old, out
	}

	if a.Kind == pb.Action_SET {
		after.value = string(a.Value)
	}
	if a.Kind == pb.Action_INCREMENT {
		if out.Sum, out.Failure = increment(old, a.Delta); out.Failure != pb.Outcome_NONE {
			return old, out
		}
		after = entry{fmt.Sprint(out.Sum), before.expires}
	}

	out.Applied = true
	if a.Kind == pb.Action_DELETE || !after.isLive(now) {
		out.ExpiresAtMs = 0
		return nil, out
	}

	out.ExpiresAtMs = int64(after.expires)
	return &after, out
}

// requestedExpiry returns the expiry that an action asks for, limited to the positive range of an int64, or 0 for none.
func requestedExpiry(a *pb.Action, old entry, now fsm.Time) fsm.Time {
	at := big.NewInt(a.ExpiryMs)
	switch a.Expiry {
	case pb.Action_NEVER:
		return 0
	case pb.Action_KEEP:
		return old.expires
	case pb.Action_AFTER:
		at.Add(at, big.NewInt(int64(now)))
	case pb.Action_AT:
	}

	if !at.IsInt64() {
		return math.MaxInt64
	}
	return fsm.Time(max(at.Int64(), 1))
}

// applies reports whether an action changes an entry. requested has the expiry that the action asks for.
func applies(a *pb.Action, old *entry, requested entry) bool {
	switch {
	case a.Kind == pb.Action_READ:
		return false
	case old == nil:
		needsEntry := a.Kind == pb.Action_DELETE || a.Kind == pb.Action_EXPIRE || a.IfPresent || a.IfValue != nil
		return !needsEntry
	case a.IfAbsent,
		a.IfValue != nil && string(a.IfValue) != old.value,
		a.IfPersistent && old.expires != 0,
		a.IfExpiring && old.expires == 0,
		a.IfLater && requested.deadline() <= old.deadline(),
		a.IfEarlier && requested.deadline() >= old.deadline():
		return false
	}
	return true
}

// decimal matches integers in their shortest form, the only one that Redis accepts.
var decimal = regexp.MustCompile(`^(0|-?[1-9][0-9]*)$`)

func increment(old *entry, delta int64) (int64, pb.Outcome_Failure) {
	text := cmp.Or(old, &entry{value: "0"}).value
	n, ok := new(big.Int).SetString(text, 10)
	if !ok || !decimal.MatchString(text) || !n.IsInt64() {
		return 0, pb.Outcome_NOT_AN_INTEGER
	}

	if !n.Add(n, big.NewInt(delta)).IsInt64() {
		return 0, pb.Outcome_OVERFLOW
	}
	return n.Int64(), pb.Outcome_NONE
}

// add stores an entry under a key that has none.
func (m *model) add(at *models.ExecContext, key string, e entry) {
	m.entries[key] = e
	m.usage.entries++
	m.usage.bytes += e.size(key)
	if e.expires != 0 {
		at.ScheduleSweep(key, e.expires)
	}
}

func (m *model) remove(at *models.ExecContext, key string) {
	e, ok := m.entries[key]
	if !ok {
		return
	}

	delete(m.entries, key)
	m.usage.entries--
	m.usage.bytes -= e.size(key)
	at.CancelSweep(key, e.expires)
}

// Sweep implements models.Sweeper. A key's only scheduled sweep is at its expiry.
func (m *model) Sweep(at *models.ExecContext, key string) { m.remove(at, key) }

// Rows implements models.Model. Each entry has a second row in the scan index, and the usage has a row unless it is zero.
func (m *model) Rows() int {
	if m.usage == (usage{}) {
		return 2 * len(m.entries)
	}
	return 2*len(m.entries) + 1
}

// Query implements models.Model.
func (m *model) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	read := models.Request{Op: machine.OpRead, Message: transactionFor(op)}
	return m.Messages.Query(now, &history.Op{Input: read})
}

var (
	databasePrefix = regexp.MustCompile(`^@[0-9]+/`)
	firstBraces    = regexp.MustCompile(`\{([^}]*)\}`)
)

// slotOf follows Redis Cluster: a hash tag that is not empty stands for the key.
func slotOf(key string) uint16 {
	key = databasePrefix.ReplaceAllString(key, "")
	if tag := firstBraces.FindStringSubmatch(key); tag != nil && tag[1] != "" {
		return routing.Slot(tag[1])
	}
	return routing.Slot(key)
}

func slotsOf(t *pb.Transaction) (slots []uint16) {
	for _, a := range t.Actions {
		slots = append(slots, slotOf(a.Key))
	}
	return slots
}

// Divide implements models.Divider.
func (m *model) Divide(at uint16) (models.Model, func(string) bool) {
	child := newModel().(*model)
	moves := func(key string) bool { return slotOf(key) >= at }
	child.entries = models.Extract(m.entries, func(key string, _ entry) bool { return moves(key) })
	return child, moves
}

// CommandSlots implements models.Divider.
func (*model) CommandSlots(call fsm.Call) []uint16 {
	var t pb.Transaction
	_ = proto.Unmarshal(call.Body, &t) // Apply reports unreadable commands
	return slotsOf(&t)
}

// QuerySlots implements models.Divider.
func (*model) QuerySlots(op *history.Op) []uint16 { return slotsOf(transactionFor(op)) }
