package kv

import (
	"bytes"
	"math"
	"slices"
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// A short request can name many large entries, so a transaction has limits of its own. Once the transactions of a frame have together
// reached one, the resendable ones that follow are rejected.
const (
	// MaxReturnedBytes limits the returned values, because a shard stores the results of its commands.
	MaxReturnedBytes = 1 << 20
	// maxLoadedBytes limits the stored values of the keys, because every replica keeps them in memory until it has applied the log entry.
	maxLoadedBytes = 4 << 20
)

// cost is the size of the values that a transaction has returned and loaded.
type cost struct{ returned, loaded int }

// scaled returns the size that is closer to its limit, scaled so that the limit is MaxReturnedBytes.
func (c cost) scaled() int { return max(c.returned, c.loaded/(maxLoadedBytes/MaxReturnedBytes)) }

// OverQuota is the message of the fsm.Exhausted error for a transaction that exceeds its max_growth. Nodes recognize the error by
// this text, so it must not change.
const OverQuota = "the key-value entries would exceed their quota: delete entries, or raise the quota"

// draft is the state of a key during a transaction.
type draft struct {
	key     string
	stored  *pb.StoredEntry // the row, even if it has expired; nil if there is none
	current *pb.StoredEntry // what the next action sees; nil if the key is absent
	changed bool
}

// write executes a transaction. A command cannot roll back, so the actions work on drafts, which are stored only after all checks.
func write(tx *fsm.Tx, t *pb.Transaction) (*pb.Outcomes, error) {
	// The cost only grows, so all later resendable transactions of the frame are rejected too, and none overtakes this one.
	if t.Resendable && tx.FrameCost() >= MaxReturnedBytes {
		return nil, fsm.Errorf(fsm.Exhausted, "%s", fsm.FrameFull)
	}

	var spent cost
	result, drafts, err := run(tx, t, &spent)
	tx.AddCost(spent.scaled())
	if err != nil {
		return nil, err
	}

	drafts = slices.DeleteFunc(drafts, func(d draft) bool { return !d.changed })
	for _, d := range drafts {
		result.Growth += sizeOf(d.key, d.current) - sizeOf(d.key, d.stored)
	}
	if t.MaxGrowth != nil && result.Growth > *t.MaxGrowth {
		return nil, fsm.Errorf(fsm.Exhausted, "%s", OverQuota)
	}

	for _, d := range drafts {
		if err := replace(tx, d.key, d.stored, d.current); err != nil {
			return nil, err
		}
	}
	return result, nil
}

// read executes a transaction that only reads.
func read(v *fsm.View, t *pb.Transaction) (*pb.Outcomes, error) {
	result, _, err := run(v, t, &cost{})
	return result, err
}

// run applies the actions to drafts of their keys. It changes no row. It updates spent even if it fails.
func run(r message.Reader, t *pb.Transaction, spent *cost) (_ *pb.Outcomes, drafts []draft, _ error) {
	now := int64(r.Now())
	result := &pb.Outcomes{NowMs: now, Outcomes: make([]*pb.Outcome, len(t.Actions))}

	for i, a := range t.Actions {
		at := slices.IndexFunc(drafts, func(d draft) bool { return d.key == a.Key })
		if at < 0 {
			stored, err := entries.GetNoCopy(r, a.Key)
			if err != nil {
				return nil, nil, err
			}

			spent.loaded += len(stored.GetValue())
			at = len(drafts)
			drafts = append(drafts, draft{key: a.Key, stored: stored, current: unlessExpired(stored, now)})
		}

		result.Outcomes[i] = drafts[at].apply(a, now)
		spent.returned += len(result.Outcomes[i].OldValue)
		if spent.scaled() > MaxReturnedBytes {
			return nil, nil, fsm.Errorf(fsm.Invalid, "a transaction may use %d bytes of stored values, and return %d", maxLoadedBytes, MaxReturnedBytes)
		}
	}

	return result, drafts, nil
}

func unlessExpired(e *pb.StoredEntry, now int64) *pb.StoredEntry {
	if at := e.GetExpiresAtMs(); at != 0 && at <= now {
		return nil
	}
	return e
}

// apply executes one action. It replaces d.current instead of modifying it, because that may be the stored row.
func (d *draft) apply(a *pb.Action, now int64) *pb.Outcome {
	old := d.current
	out := &pb.Outcome{Existed: old != nil, OldLength: uint32(len(old.GetValue())), ExpiresAtMs: old.GetExpiresAtMs()}
	if a.ReturnsValue {
		out.OldValue = old.GetValue()
	}

	expiry := newExpiry(a, old, now)
	if a.Kind == pb.Action_READ || !conditionsHold(a, old, expiry) {
		return out
	}

	var next *pb.StoredEntry
	switch a.Kind {
	case pb.Action_SET:
		next = &pb.StoredEntry{Value: a.Value, ExpiresAtMs: expiry}
	case pb.Action_EXPIRE:
		next = &pb.StoredEntry{Value: old.Value, ExpiresAtMs: expiry}
	case pb.Action_INCREMENT:
		if out.Sum, out.Failure = add(old, a.Delta); out.Failure != pb.Outcome_NONE {
			return out
		}
		next = &pb.StoredEntry{Value: strconv.AppendInt(nil, out.Sum, 10), ExpiresAtMs: old.GetExpiresAtMs()}
	case pb.Action_DELETE, pb.Action_READ:
	}

	d.current = unlessExpired(next, now)
	d.changed = true
	out.Applied = true
	out.ExpiresAtMs = d.current.GetExpiresAtMs()
	return out
}

// newExpiry returns the expiry that an action asks for, in Unix milliseconds, or 0 for none. Times before 1970 become 1.
func newExpiry(a *pb.Action, old *pb.StoredEntry, now int64) int64 {
	switch a.Expiry {
	case pb.Action_KEEP:
		return old.GetExpiresAtMs()
	case pb.Action_AFTER:
		return max(now+min(a.ExpiryMs, math.MaxInt64-now), 1)
	case pb.Action_AT:
		return max(a.ExpiryMs, 1)
	default:
		return 0
	}
}

func conditionsHold(a *pb.Action, old *pb.StoredEntry, expiry int64) bool {
	if old == nil {
		creates := a.Kind == pb.Action_SET || a.Kind == pb.Action_INCREMENT
		return creates && !a.IfPresent && a.IfValue == nil
	}

	isPersistent := old.ExpiresAtMs == 0
	switch {
	case a.IfAbsent,
		a.IfValue != nil && !bytes.Equal(a.IfValue, old.Value),
		a.IfPersistent && !isPersistent,
		a.IfExpiring && isPersistent,
		a.IfLater && (isPersistent || expiry <= old.ExpiresAtMs),
		a.IfEarlier && !isPersistent && expiry >= old.ExpiresAtMs:
		return false
	}
	return true
}

// add returns the sum of an entry's decimal value and delta. A nil entry counts as 0.
func add(e *pb.StoredEntry, delta int64) (int64, pb.Outcome_Failure) {
	if e == nil {
		return delta, pb.Outcome_NONE
	}

	value, ok := ParseInteger(e.Value)
	if !ok {
		return 0, pb.Outcome_NOT_AN_INTEGER
	}

	// A sum that has wrapped around moves in the opposite direction to delta.
	sum := value + delta
	if (sum > value) != (delta > 0) {
		return 0, pb.Outcome_OVERFLOW
	}
	return sum, pb.Outcome_NONE
}

// ParseInteger parses a signed 64-bit decimal integer as Redis does: only in its shortest form, so without "+", spaces or leading zeros.
func ParseInteger(text []byte) (_ int64, ok bool) {
	var shortest [len("-9223372036854775808")]byte
	if len(text) > len(shortest) {
		return 0, false
	}

	n, err := strconv.ParseInt(string(text), 10, 64)
	return n, err == nil && bytes.Equal(strconv.AppendInt(shortest[:0], n, 10), text)
}
