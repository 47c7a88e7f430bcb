// Package counters has the reference model and the load of counters.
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

// Type describes counters.
func Type() models.Type {
	newLoad := func() models.Load { return load{} }
	return models.Type{Name: name, ID: pb.TypeID, Model: newModel, Sim: newLoad, Chaos: newLoad}
}

type counter struct {
	value   int64
	expires fsm.Time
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
	m := &model{Table: models.Table[counter]{Until: func(c counter) fsm.Time { return c.expires }}}
	m.Messages = models.Messages{pb.OpAdd: models.On(m.add), pb.OpSet: models.On(m.set), pb.OpDelete: models.On(m.remove), pb.OpGet: models.On(m.get)}
	return m
}

// current returns the zero value for a counter that does not exist.
func (m *model) current(at *models.Moment, key string) (counter, bool) {
	if c, exists := m.Get(at, key); exists {
		return c, true
	}
	return counter{}, false
}

func created(at *models.Moment, value int64, ttl float64) counter {
	if ttl == 0 {
		return counter{value: value}
	}
	lasts := time.Duration(ttl * float64(time.Second)).Round(time.Millisecond)
	return counter{value, at.Now + fsm.Time(max(1, lasts.Milliseconds()))}
}

func (m *model) add(at *models.Moment, q *pb.AddRequest) (*pb.Change, error) {
	c, exists := m.current(at, q.Key)
	sum := big.NewInt(1)
	if q.Delta != nil {
		sum.SetInt64(*q.Delta)
	}

	sum.Add(sum, big.NewInt(c.value))
	switch {
	case q.Min != nil && sum.Cmp(big.NewInt(*q.Min)) < 0, q.Max != nil && sum.Cmp(big.NewInt(*q.Max)) > 0:
		return c.change(false), nil
	case !sum.IsInt64():
		return nil, fsm.Errorf(fsm.Conflict, "overflow")
	case exists:
		c.value = sum.Int64()
	default:
		c = created(at, sum.Int64(), q.Ttl)
	}

	m.Put(at, q.Key, c)
	return c.change(true), nil
}

func (m *model) set(at *models.Moment, q *pb.SetRequest) (*pb.Change, error) {
	if old, _ := m.current(at, q.Key); q.IfValue != nil && *q.IfValue != old.value {
		return old.change(false), nil
	}
	c := created(at, q.GetValue(), q.Ttl)
	m.Put(at, q.Key, c)
	return c.change(true), nil
}

func (m *model) remove(at *models.Moment, q *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	_, exists := m.current(at, q.Key)
	if exists {
		m.Delete(q.Key)
	}
	return &pb.DeleteResponse{Deleted: exists}, nil
}

func (m *model) get(at *models.Moment, q *pb.GetRequest) (*pb.Counter, error) {
	c, _ := m.current(at, q.Key)
	return &pb.Counter{Key: q.Key, Value: c.value, ExpiresAt: c.expiresAt()}, nil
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
	var q pb.GetRequest                // all requests begin with the key
	_ = proto.Unmarshal(call.Body, &q) // Apply reports unreadable commands
	return []uint16{routing.Slot(q.Key)}
}

// QuerySlots implements models.Divider.
func (*model) QuerySlots(op *history.Op) []uint16 {
	return []uint16{routing.Slot(op.Input.(models.Request).Message.(*pb.GetRequest).Key)}
}
