// Package counters is the state machine of counters. It has one row for each counter, under the counter's key.
package counters

import (
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// ExpiryLevel is the feature level that added the command expire and the fields expires_at, keep_ttl and if_absent. From this level on,
// add also gives an expiry to an existing counter that has none, and applies a step towards its bounds.
const ExpiryLevel = fsm.KeyValueLevel

var rows = message.Table[pb.StoredCounter, *pb.StoredCounter]{
	Prefix:    'c',
	ExpiresAt: func(c *pb.StoredCounter) fsm.Time { return fsm.Time(c.ExpiresAtMs) },
}

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{
		ID:    pb.TypeID,
		Name:  "counters",
		Level: 5,
		Ops: []fsm.Op{
			message.Command(pb.OpAdd, "add", add),
			message.Command(pb.OpSet, "set", set),
			message.Command(pb.OpDelete, "delete", remove).Essential(),
			message.Command(pb.OpExpire, "expire", expire).Since(ExpiryLevel),
			message.Query(pb.OpGet, "get", get),
			message.ListQuery(pb.OpList, "list", rows),
		},
		Slot:  rows.Slot,
		Load:  rows.Restore,
		Sweep: rows.Sweep,
		Rewind: func(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
			return rows.Rewind(tx, key, func(c *pb.StoredCounter) { fsm.RewindTimes(r.Deadline, &c.ExpiresAtMs) })
		},
	}
}

func add(tx *fsm.Tx, req *pb.AddRequest) (*pb.Change, error) {
	old, err := rows.Peek(tx, req.Key)
	if err != nil {
		return nil, err
	}

	delta := int64(1)
	if req.Delta != nil {
		delta = *req.Delta
	}

	sum := old.GetValue() + delta

	// Detect overflow: a sum that has wrapped around moves in the opposite direction to delta.
	tooHigh := delta > 0 && sum < old.GetValue()
	tooLow := delta < 0 && sum > old.GetValue()
	switch {
	case tooHigh && req.Max != nil, tooLow && req.Min != nil: // the sum overflows int64, so it also violates the bound
		return reject(tx, req, old), nil
	case tooHigh, tooLow:
		return nil, fsm.Errorf(fsm.Conflict, "cannot add %d to %d: the sum does not fit into 64 bits", delta, old.GetValue())
	}

	// A counter that is already beyond a bound may move towards it.
	mayReturn := tx.Level() >= ExpiryLevel
	belowMin := req.Min != nil && sum < *req.Min && (delta <= 0 || !mayReturn)
	aboveMax := req.Max != nil && sum > *req.Max && (delta >= 0 || !mayReturn)
	if belowMin || aboveMax {
		return reject(tx, req, old), nil
	}

	next := &pb.StoredCounter{Value: sum, ExpiresAtMs: old.GetExpiresAtMs()}
	if old == nil || (old.ExpiresAtMs == 0 && tx.Level() >= ExpiryLevel) {
		next.ExpiresAtMs = expiry(tx, req.Ttl, req.ExpiresAt)
	}
	return store(tx, req.Key, next), nil
}

// reject returns the result of an add whose sum is out of bounds. An existing counter without an expiry still gets the request's expiry,
// or a counter at its bound would reject every add forever.
func reject(tx *fsm.Tx, req *pb.AddRequest, old *pb.StoredCounter) *pb.Change {
	end := expiry(tx, req.Ttl, req.ExpiresAt)
	if old == nil || old.ExpiresAtMs != 0 || end == 0 || tx.Level() < ExpiryLevel {
		return changeOf(old, false)
	}

	change := store(tx, req.Key, &pb.StoredCounter{Value: old.Value, ExpiresAtMs: end})
	change.Applied = false
	return change
}

func set(tx *fsm.Tx, req *pb.SetRequest) (*pb.Change, error) {
	old, err := rows.Peek(tx, req.Key)
	if err != nil {
		return nil, err
	}

	switch {
	case req.IfAbsent && old != nil, req.IfValue != nil && *req.IfValue != old.GetValue():
		return changeOf(old, false), nil
	case req.KeepTtl:
		return store(tx, req.Key, &pb.StoredCounter{Value: req.GetValue(), ExpiresAtMs: old.GetExpiresAtMs()}), nil
	}
	return store(tx, req.Key, &pb.StoredCounter{Value: req.GetValue(), ExpiresAtMs: expiry(tx, req.Ttl, req.ExpiresAt)}), nil
}

func expire(tx *fsm.Tx, req *pb.ExpireRequest) (*pb.Change, error) {
	old, err := rows.Peek(tx, req.Key)
	if err != nil {
		return nil, err
	}
	if old == nil {
		return changeOf(nil, false), nil
	}
	return store(tx, req.Key, &pb.StoredCounter{Value: old.Value, ExpiresAtMs: expiry(tx, req.Ttl, req.ExpiresAt)}), nil
}

// store writes a counter, or deletes it if its expiry has already passed, and returns the applied change.
func store(tx *fsm.Tx, key string, c *pb.StoredCounter) *pb.Change {
	if c.ExpiresAtMs != 0 && fsm.Time(c.ExpiresAtMs) <= tx.Now() {
		rows.Delete(tx, key)
	} else {
		rows.PutNew(tx, key, c)
	}
	return changeOf(c, true)
}

func remove(tx *fsm.Tx, req *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	old, err := rows.Peek(tx, req.Key)
	if old != nil {
		rows.Delete(tx, req.Key)
	}
	return &pb.DeleteResponse{Deleted: old != nil}, err
}

func get(v *fsm.View, req *pb.GetRequest) (*pb.Counter, error) {
	c, err := rows.Peek(v, req.Key)
	return Show(req.Key, c), err
}

// expiry returns the Unix time in milliseconds that a request's ttl or expires_at asks for, or 0 if it has neither.
func expiry(tx *fsm.Tx, ttl float64, at *timestamppb.Timestamp) int64 {
	switch {
	case at != nil:
		return at.Seconds*1000 + int64(at.Nanos)/1e6
	case ttl != 0:
		return int64(tx.Now()) + message.Millis(ttl)
	}
	return 0
}

// Show converts a stored row to its API form. c is nil for a counter that does not exist.
func Show(key string, c *pb.StoredCounter) *pb.Counter {
	return &pb.Counter{Key: key, Value: c.GetValue(), ExpiresAt: message.Timestamp(fsm.Time(c.GetExpiresAtMs()))}
}

func changeOf(c *pb.StoredCounter, applied bool) *pb.Change {
	return &pb.Change{Value: c.GetValue(), Applied: applied, ExpiresAt: message.Timestamp(fsm.Time(c.GetExpiresAtMs()))}
}
