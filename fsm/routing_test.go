package fsm

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// keyed is a request whose encoding is its routing key.
type keyed struct{ key string }

func (q *keyed) Decode(b []byte) error {
	q.key = string(b)
	return nil
}

func (q *keyed) RoutingKey() string { return q.key }

func inShards(op Op) Type {
	return Type{ID: 1, Name: "routed", Ops: []Op{op}, Slot: func(key, _ []byte) (uint16, bool) { return routing.Slot(string(key)), true }}
}

func TestACommandBelongsToTheSlotOfItsRoutingKeyUnlessItSaysOtherwise(t *testing.T) {
	op := Command(1, "put", func(*Tx, *keyed) (Restore, error) { return Restore{}, nil })
	call := Call{Type: 1, Op: 1, Body: []byte("ann")}
	typ := inShards(op)
	if got, ok := typ.Touched(call); !ok || got != OneSlot(routing.Slot("ann")) {
		t.Errorf("got %v, %v, want slot %d", got, ok, routing.Slot("ann"))
	}

	typ = inShards(op.WholeShard())
	if got, ok := typ.Touched(call); ok {
		t.Errorf("with WholeShard: got %v, want no slots", got)
	}
}

func TestACommandWithoutASlotIsRejectedAtTheStart(t *testing.T) {
	op := Command(1, "put", func(*Tx, *Restore) (Restore, error) { return Restore{}, nil })
	if _, err := New(inShards(op)); err == nil || !strings.Contains(err.Error(), "RoutingKey") {
		t.Errorf("got %v, want advice to add a routing key", err)
	}

	if _, err := New(inShards(op.WholeShard())); err != nil {
		t.Errorf("with WholeShard: %v", err)
	}
}

func TestOperationsHaveTheLevelOfTheirType(t *testing.T) {
	typ := inShards(Command(1, "put", func(*Tx, *keyed) (Restore, error) { return Restore{}, nil }))
	typ.Level = Level
	reg, err := New(typ)
	if err != nil {
		t.Fatal(err)
	}

	f := &Frame{Calls: []Call{{Type: 1, Op: 1}}}
	if before, since := reg.Allowed(f, Level-1), reg.Allowed(f, Level); before || !since {
		t.Errorf("got allowed %v before the level and %v with it, want false and true", before, since)
	}
}
