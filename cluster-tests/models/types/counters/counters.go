// Package counters provides the reference model and the cluster test workload for the counters data type.
package counters

import (
	"math/big"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

const name = "counters"

// Type returns the model and workload for counters.
func Type() models.Type {
	return models.Type{
		Name: name, ID: pb.TypeID, Model: newModel,
		Sim:   func() models.Load { return load{changesExpiry: true} },
		Chaos: func() models.Load { return load{} }, // upgrade tests also run it against the previous release
	}
}

type counter struct {
	value   int64
	expires fsm.Time // 0 means never
}

func (c counter) expiresAt() *timestamppb.Timestamp {
	if c.expires == 0 {
		return nil
	}
	return timestamppb.New(time.UnixMilli(int64(c.expires)))
}

func (c counter) change(applied bool) *pb.Change {
	return &pb.Change{Value: c.value, Applied: applied, ExpiresAt: c.expiresAt()}
}

type model struct {
	models.Messages
	models.Table[counter]
}

func newModel() models.Model {
	m := &model{Table: models.Table[counter]{ExpiresAt: func(c counter) fsm.Time { return c.expires }}}
	m.Messages = models.Messages{
		pb.OpAdd: models.On(m.add), pb.OpSet: models.On(m.set), pb.OpExpire: models.On(m.expire), pb.OpDelete: models.On(m.remove),
		pb.OpGet: models.On(m.get),
	}
	return m
}

// current returns a counter and whether it exists. A missing or expired counter is returned as the zero value.
func (m *model) current(at *models.ExecContext, key string) (counter, bool) {
	if c, exists := m.Get(at, key); exists {
		return c, true
	}
	return counter{}, false
}

// newCounter returns a counter created at the current shard time. ttl is in seconds, and a request with neither a ttl nor an end
// sets no expiry.
func newCounter(at *models.ExecContext, value int64, ttl float64, end *timestamppb.Timestamp) counter {
	if end != nil {
		return counter{value, fsm.Time(end.AsTime().UnixMilli())}
	}
	if ttl == 0 {
		return counter{value: value}
	}
	lifetime := time.Duration(ttl * float64(time.Second)).Round(time.Millisecond)
	return counter{value, at.Now + fsm.Time(max(1, lifetime.Milliseconds()))}
}

func (m *model) add(at *models.ExecContext, req *pb.AddRequest) (*pb.Change, error) {
	c, exists := m.current(at, req.Key)

	// Arbitrary precision keeps the model independent of the state machine's overflow detection.
	sum := big.NewInt(1)
	if req.Delta != nil {
		sum.SetInt64(*req.Delta)
	}
	sum.Add(sum, big.NewInt(c.value))

	// A sum beyond a bound is accepted if it is closer to that bound than the counter was.
	isCurrent := at.Level >= fsm.KeyValueLevel
	tooLow := req.Min != nil && sum.Cmp(big.NewInt(*req.Min)) < 0
	tooHigh := req.Max != nil && sum.Cmp(big.NewInt(*req.Max)) > 0
	if isCurrent {
		tooLow = tooLow && sum.Cmp(big.NewInt(c.value)) <= 0
		tooHigh = tooHigh && sum.Cmp(big.NewInt(c.value)) >= 0
	}

	switch {
	case tooLow, tooHigh:
		if isCurrent && exists && c.expires == 0 {
			c = newCounter(at, c.value, req.Ttl, req.ExpiresAt)
			m.store(at, req.Key, c)
		}
		return c.change(false), nil
	case !sum.IsInt64():
		return nil, fsm.Errorf(fsm.Conflict, "overflow")
	case c.expires != 0, exists && !isCurrent:
		c.value = sum.Int64()
	default:
		c = newCounter(at, sum.Int64(), req.Ttl, req.ExpiresAt)
	}
	return m.store(at, req.Key, c), nil
}

func (m *model) set(at *models.ExecContext, req *pb.SetRequest) (*pb.Change, error) {
	old, exists := m.current(at, req.Key)
	if (req.IfAbsent && exists) || (req.IfValue != nil && *req.IfValue != old.value) {
		return old.change(false), nil
	}

	c := newCounter(at, req.GetValue(), req.Ttl, req.ExpiresAt)
	if req.KeepTtl {
		c.expires = old.expires
	}
	return m.store(at, req.Key, c), nil
}

func (m *model) expire(at *models.ExecContext, req *pb.ExpireRequest) (*pb.Change, error) {
	old, exists := m.current(at, req.Key)
	if !exists {
		return old.change(false), nil
	}
	return m.store(at, req.Key, newCounter(at, old.value, req.Ttl, req.ExpiresAt)), nil
}

// store applies a change. An expiry in the past removes the counter.
func (m *model) store(at *models.ExecContext, key string, c counter) *pb.Change {
	if c.expires != 0 && c.expires <= at.Now {
		m.Delete(key)
	} else {
		m.Put(at, key, c)
	}
	return c.change(true)
}

func (m *model) remove(at *models.ExecContext, req *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	_, exists := m.current(at, req.Key)
	if exists {
		m.Delete(req.Key)
	}
	return &pb.DeleteResponse{Deleted: exists}, nil
}

func (m *model) get(at *models.ExecContext, req *pb.GetRequest) (*pb.Counter, error) {
	c, _ := m.current(at, req.Key)
	return &pb.Counter{Key: req.Key, Value: c.value, ExpiresAt: c.expiresAt()}, nil
}

// Divide implements models.Divider.
func (m *model) Divide(at uint16) (models.Model, func(string) bool) {
	child := newModel().(*model)
	moves := func(key string) bool { return routing.Slot(key) >= at }
	m.MoveTo(&child.Table, moves)
	return child, moves
}

// CommandSlots implements models.Divider.
func (*model) CommandSlots(call fsm.Call) []uint16 {
	var req pb.GetRequest                // works for any request type, because the key is always field 1
	_ = proto.Unmarshal(call.Body, &req) // Apply reports unreadable commands
	return []uint16{routing.Slot(req.Key)}
}

// QuerySlots implements models.Divider.
func (*model) QuerySlots(op *history.Op) []uint16 {
	return []uint16{routing.Slot(op.Input.(models.Request).Message.(*pb.GetRequest).Key)}
}
