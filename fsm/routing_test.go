package fsm

import (
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// keyedRequest is a request whose encoding is its routing key.
type keyedRequest struct{ key string }

func (req *keyedRequest) Decode(b []byte) error {
	req.key = string(b)
	return nil
}

func (req *keyedRequest) RoutingKey() string { return req.key }

func shardedType(op Op) Type {
	return Type{ID: 1, Name: "routed", Ops: []Op{op}, Slot: func(key, _ []byte) (uint16, bool) { return routing.Slot(string(key)), true }}
}

func TestCommandSlotDefaultsToRoutingKey(t *testing.T) {
	op := Command(1, "put", func(*Tx, *keyedRequest) (Restore, error) { return Restore{}, nil })
	call := Call{Type: 1, Op: 1, Body: []byte("ann")}
	typ := shardedType(op)
	if got, ok := typ.TouchedSlots(call); !ok || got != OneSlot(routing.Slot("ann")) {
		t.Errorf("got %v, %v, want slot %d", got, ok, routing.Slot("ann"))
	}

	typ = shardedType(op.WholeShard())
	if got, ok := typ.TouchedSlots(call); ok {
		t.Errorf("with WholeShard: got %v, want no slots", got)
	}
}

func TestRegistryRejectsCommandWithoutRoutingKey(t *testing.T) {
	op := Command(1, "put", func(*Tx, *Restore) (Restore, error) { return Restore{}, nil })
	if _, err := New(shardedType(op)); err == nil || !strings.Contains(err.Error(), "RoutingKey") {
		t.Errorf("got %v, want advice to add a routing key", err)
	}

	if _, err := New(shardedType(op.WholeShard())); err != nil {
		t.Errorf("with WholeShard: %v", err)
	}
}

func TestOperationsHaveTheLevelOfTheirType(t *testing.T) {
	typ := shardedType(Command(1, "put", func(*Tx, *keyedRequest) (Restore, error) { return Restore{}, nil }))
	typ.Level = Level
	reg, err := New(typ)
	if err != nil {
		t.Fatal(err)
	}

	f := &Frame{Calls: []Call{{Type: 1, Op: 1}}}
	if before, since := reg.SupportedAt(f, Level-1), reg.SupportedAt(f, Level); before || !since {
		t.Errorf("SupportedAt returns %v below the type's feature level and %v at that level, want false and true", before, since)
	}
}
