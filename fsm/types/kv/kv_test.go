package kv

import (
	"fmt"
	"math"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

// The semantics of the actions are tested against the model in cluster-tests/models/types/kv, and through the Redis protocol.

func TestEncodingsMatchGoldenFiles(t *testing.T) {
	messagetest.GoldenFields(t, pb.File_holdfast_kv_v1_state_proto)
	messagetest.Golden(t, "row", &pb.StoredEntry{Value: []byte("v"), ExpiresAtMs: 1_700_000_000_000, SweepAtMs: 1_600_000_000_000})
	messagetest.Golden(t, "usage", &pb.StoredUsage{Entries: -1, Bytes: 70})
	messagetest.Golden(t, "transaction", &pb.Transaction{MaxGrowth: new(int64(0)), Resendable: true, Actions: []*pb.Action{
		{Kind: pb.Action_SET, Key: "{a}1", Value: []byte("v"), Expiry: pb.Action_AFTER, ExpiryMs: 1000, IfValue: []byte{}, ReturnsValue: true},
		{Kind: pb.Action_INCREMENT, Key: "{a}2", Delta: -1},
		{Kind: pb.Action_EXPIRE, Key: "{a}3", Expiry: pb.Action_AT, ExpiryMs: 5, IfExpiring: true, IfLater: true},
		{Kind: pb.Action_DELETE, Key: "{a}4"},
	}})

	if got, want := fmt.Sprintf("%x", indexKey("@2/{a}b")), "7302000e6c654b27fa1f40322f7b617d62"; got != want {
		t.Errorf("got the index key %s, want %s", got, want)
	}
}

func do(t *testing.T, s *messagetest.Shard, actions ...*pb.Action) []*pb.Outcome {
	t.Helper()
	result, err := messagetest.Do[pb.Outcomes](s, OpFor(actions), &pb.Transaction{Actions: actions})
	if err != nil {
		t.Fatal(err)
	}
	return result.Outcomes
}

func setFor(key string, ttl int64) *pb.Action {
	return &pb.Action{Kind: pb.Action_SET, Key: key, Value: []byte("v"), Expiry: pb.Action_AFTER, ExpiryMs: ttl}
}

func TestEntriesAndTheirUsageSurviveSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		var rounds int64
		return func(c messagetest.Cluster) {
			rounds++
			for i := range 40 {
				key := fmt.Sprint("key", 10+i)
				expire := &pb.Action{Kind: pb.Action_EXPIRE, Key: key, Expiry: pb.Action_AFTER, ExpiryMs: 3_600_000}
				if got := do(t, c.ShardAt(SlotOf(key)), &pb.Action{Kind: pb.Action_INCREMENT, Key: key, Delta: 1}, expire)[0].Sum; got != rounds {
					t.Fatalf("%s is %d, want %d", key, got, rounds)
				}
			}

			var count, size int64
			for _, s := range c {
				u, err := messagetest.Do[pb.StoredUsage](s, OpUsage, &pb.GetUsageRequest{})
				if err != nil {
					t.Fatal(err)
				}
				count += u.Entries
				size += u.Bytes
			}
			if want := int64(40 * (len("key10") + 1 + entryOverhead)); count != 40 || size != want {
				t.Errorf("the usage is %d entries and %d bytes, want 40 and %d", count, size, want)
			}
		}
	})
}

func TestExpiryIndexHasOneEntryForEachRowThatExpires(t *testing.T) {
	s := messagetest.New(t, Type())
	expect := func(after string, rows, expiries int) {
		t.Helper()
		if s.Rows() != rows || s.Expiries() != expiries {
			t.Errorf("after %s: got %d rows and %d expiries, want %d and %d", after, s.Rows(), s.Expiries(), rows, expiries)
		}
	}

	for _, ttl := range []int64{5000, 9000, 1000, 2000} {
		do(t, s, setFor("a", ttl))
	}
	expect("changes of the TTL", 3, 1)

	s.Now += 1000
	s.Sweep()
	expect("an early sweep", 3, 1)

	s.Now += 1000
	s.Sweep()
	expect("the expiry", 0, 0)

	do(t, s, setFor("a", math.MaxInt64))
	s.Sweep()
	expect("a sweep long before the expiry", 3, 1)

	do(t, s, &pb.Action{Kind: pb.Action_EXPIRE, Key: "a"})
	expect("removing the expiry", 3, 0)

	do(t, s, setFor("a", 60_000))
	s.Rewind(10_000)
	do(t, s, &pb.Action{Kind: pb.Action_DELETE, Key: "a"})
	expect("a rewind and a delete", 0, 0)
}

func TestRejectedTransactionChangesNothing(t *testing.T) {
	s := messagetest.New(t, Type())
	do(t, s, &pb.Action{Kind: pb.Action_SET, Key: "{a}large", Value: make([]byte, pb.MaxValueBytes)})

	get := &pb.Action{Key: "{a}large", ReturnsValue: true}
	for code, tx := range map[fsm.Code]*pb.Transaction{
		fsm.Exhausted: {Actions: []*pb.Action{setFor("{a}1", 1000), setFor("{a}2", 1000)}, MaxGrowth: new(int64(100))},
		fsm.Invalid:   {Actions: []*pb.Action{setFor("{a}1", 1000), get, get, get, get, get, get}},
	} {
		body, _ := tx.MarshalVT()
		if got := s.Call(OpWrite, body).Code; got != code {
			t.Errorf("got %v, want %v", got, code)
		}
		if do(t, s, &pb.Action{Key: "{a}1"})[0].Existed {
			t.Errorf("a transaction that was rejected with %v has set a key", code)
		}
	}
}

func resendable(actions ...*pb.Action) fsm.Call {
	body, _ := (&pb.Transaction{Actions: actions, Resendable: true}).MarshalVT()
	return fsm.Call{Type: pb.TypeID, Op: OpWrite, Body: body}
}

func TestShortRequestsCannotLoadManyLargeValues(t *testing.T) {
	s := messagetest.New(t, Type())
	var reads []*pb.Action
	for i := range maxLoadedBytes/pb.MaxValueBytes + 1 {
		key := fmt.Sprint("{a}", i)
		do(t, s, &pb.Action{Kind: pb.Action_SET, Key: key, Value: make([]byte, pb.MaxValueBytes)})
		reads = append(reads, &pb.Action{Key: key})
	}

	if got := s.Call(OpRead, resendable(reads...).Body); got.Code != fsm.Invalid {
		t.Errorf("a query: got %v, want Invalid", got.Code)
	}

	small := resendable(setFor("b", 1000))
	if got := s.Frame(resendable(reads...), small); got[0].Code != fsm.Invalid || string(got[1].Body) != fsm.FrameFull {
		t.Errorf("one transaction: got %v and %v, want Invalid and a full frame", got[0].Err(), got[1].Err())
	}
	if got := s.Frame(resendable(reads[1:]...), resendable(reads[0]), small); got[1].Code != fsm.OK || string(got[2].Body) != fsm.FrameFull {
		t.Errorf("two transactions: got %v and %v, want no error and a full frame", got[1].Err(), got[2].Err())
	}
}

// Replicas that run different releases may word an error differently.
func TestWordingOfAnEarlierErrorDoesNotDecideWhetherAFrameIsFull(t *testing.T) {
	const opReject = 3
	typ := Type()
	typ.Ops = append(typ.Ops, message.Command(opReject, "reject", func(*fsm.Tx, *pb.Transaction) (*pb.Outcomes, error) {
		return nil, fsm.Errorf(fsm.Conflict, "%s", strings.Repeat("x", MaxReturnedBytes))
	}))

	if got := messagetest.New(t, typ).Frame(fsm.Call{Type: pb.TypeID, Op: opReject}, resendable(setFor("a", 1000)))[1]; got.Code != fsm.OK {
		t.Errorf("got %v, want no error", got.Err())
	}
}

func TestSessionsCanBeReadExtendedAndDeletedOnAFullDisk(t *testing.T) {
	registry, err := fsm.New(Type())
	if err != nil {
		t.Fatal(err)
	}

	for kind, want := range map[pb.Action_Kind]bool{pb.Action_EXPIRE: true, pb.Action_DELETE: true, pb.Action_SET: false, pb.Action_INCREMENT: false} {
		op, _ := registry.Lookup(pb.TypeID, OpFor([]*pb.Action{{Kind: pb.Action_READ}, {Kind: kind}}))
		if op.IsEssential() != want {
			t.Errorf("%v is accepted: %v, want %v", kind, op.IsEssential(), want)
		}
	}
}
