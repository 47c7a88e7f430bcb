package limits

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// lowerHalf returns a function that executes calls in a shard that has split and kept only slots 0 to 99.
func lowerHalf(t *testing.T) func(op fsm.Op, body []byte) fsm.Result {
	t.Helper()
	must := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}

	reg, err := fsm.New(Type())
	must(err)
	store := fsmtest.NewMemoryStore()
	m, err := fsm.Open(reg, store)
	must(err)

	apply := func(e fsm.Entry) []fsm.FrameOutcome {
		e.Time = 1000
		out, err := m.Apply([]fsm.LogEntry{{Index: m.Applied().Index + 1, Term: 1, Data: e.Append(nil)}})
		must(err)
		return out[0].Frames
	}

	apply(fsm.Entry{Kind: fsm.Split, Split: fsm.SplitSpec{Child: 2, Whole: fsm.SlotRange{Last: 200}, At: 100}})
	return func(op fsm.Op, body []byte) fsm.Result {
		calls := []fsm.Call{{Type: TypeID, Op: op.Number, Body: body}}
		if !op.Query {
			return apply(fsm.Entry{Level: fsm.Level, Frames: []fsm.Frame{{Calls: calls}}})[0].Results[0]
		}

		results, _, err := reg.Query(store.View(), calls)
		must(err)
		return results[0]
	}
}

// requestsAt returns an encoded request for each operation, on two counters in the given hash slots. Without arguments, the
// counters have no Home.
func requestsAt(homes ...uint16) map[uint8][]byte {
	all := []Limit{limit(1, params(TokenBucket, 10, 1000)), limit(2, params(TokenBucket, 10, 1000))}
	for i, home := range homes {
		all[i].Home = Home{Slot: home, Known: true}
	}

	take := TakeRequest{Weight: 1, Limits: all}
	keys := []Key{all[0].Key, all[1].Key}
	return map[uint8][]byte{
		OpTake:    take.Append(nil),
		OpPeek:    take.Append(nil),
		OpReserve: (&ReserveRequest{ID: 1, TTL: 1, TakeRequest: take}).Append(nil),
		OpSettle:  (&SettleRequest{ID: 1, Mode: Confirm, Keys: keys, Homes: homes}).Append(nil),
		OpLease:   (&LeaseRequest{Want: 1, TTL: 1, Limits: all}).Append(nil),
		OpReset:   (&ResetRequest{Keys: keys, Homes: homes}).Append(nil),
		OpRecord:  (&RecordRequest{Tokens: 1, Limits: all}).Append(nil),
	}
}

func TestSplitShardOnlyAcceptsItsOwnCounters(t *testing.T) {
	call := lowerHalf(t)
	for _, op := range Type().Ops {
		if op.Number == OpResetOwner { // this operation always addresses exactly one hash slot
			for home, want := range map[uint16]fsm.Code{99: fsm.OK, 100: fsm.Moved} {
				if got := call(op, (&ResetOwnerRequest{Home: home, Owner: 1}).Append(nil)).Code; got != want {
					t.Errorf("%s in slot %d: got %v, want %v", op.Name, home, got, want)
				}
			}
			continue
		}

		if err := call(op, requestsAt(99, 0)[op.Number]).Err(); err != nil {
			t.Errorf("%s of own counters: %v", op.Name, err)
		}

		err := call(op, requestsAt(100, 7)[op.Number]).Err()
		if got, _ := fsm.MovedSlots(err); got != (fsm.SlotRange{First: 7, Last: 100}) {
			t.Errorf("%s of counters in both shards: got %v, want Moved for slots 7 to 100", op.Name, err)
		}

		want := fsm.Moved
		if op.Number == OpSettle {
			want = fsm.NotFound
		}

		if got := call(op, requestsAt()[op.Number]).Code; got != want {
			t.Errorf("%s without homes: got %v, want %v", op.Name, got, want)
		}
	}
}
