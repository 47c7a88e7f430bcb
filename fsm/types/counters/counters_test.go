package counters

import (
	"fmt"
	"testing"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// The semantics of the operations are tested against the model in cluster-tests/models/types/counters.

func TestEncodingsMatchGoldenFiles(t *testing.T) {
	messagetest.Golden(t, "row", &pb.StoredCounter{Value: -5, ExpiresAtMs: 1_700_000_000_000})
	messagetest.Golden(t, "add", &pb.AddRequest{Key: "a/b", Delta: new(int64(-1)), Ttl: 1.5, Min: new(int64(0)), Max: new(int64(9))})
	messagetest.Golden(t, "set", &pb.SetRequest{Key: "a/b", Value: new(int64(7)), Ttl: 60, IfValue: new(int64(0))})
	at := &timestamppb.Timestamp{Seconds: 1_700_000_000}
	messagetest.Golden(t, "add_until", &pb.AddRequest{Key: "a/b", ExpiresAt: at})
	messagetest.Golden(t, "set_if_absent", &pb.SetRequest{Key: "a/b", Value: new(int64(7)), ExpiresAt: at, KeepTtl: true, IfAbsent: true})
	messagetest.Golden(t, "expire", &pb.ExpireRequest{Key: "a/b", Ttl: 60, ExpiresAt: at, Persist: true})
	messagetest.Golden(t, "delete", &pb.DeleteRequest{Key: "a/b"})
}

func TestCountersSurviveSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		var rounds int64
		return func(c messagetest.Cluster) {
			rounds++
			for i := range 40 {
				key := fmt.Sprint("key", i)
				got, err := messagetest.Do[pb.Change](c.ShardAt(routing.Slot(key)), pb.OpAdd, &pb.AddRequest{Key: key, Ttl: 3600})
				if err != nil || got.Value != rounds {
					t.Fatalf("Add(%s) = %v, %v, want value %d", key, got, err, rounds)
				}
			}
		}
	})
}

func TestSweepDeletesExpiredCounterAndIndexEntry(t *testing.T) {
	s := messagetest.New(t, Type())
	for range 3 {
		if _, err := messagetest.Do[pb.Change](s, pb.OpAdd, &pb.AddRequest{Key: "a", Ttl: 1}); err != nil {
			t.Fatal(err)
		}
	}

	if got := s.Expiries(); got != 1 {
		t.Errorf("got %d entries in the expiry index, want 1", got)
	}

	s.Now += 1000
	s.Sweep()
	if s.Rows() != 0 || s.Expiries() != 0 {
		t.Errorf("got %d rows and %d entries in the expiry index, want none", s.Rows(), s.Expiries())
	}
}

func TestRejectedAddGivesAnExpiryToACounterThatHasNone(t *testing.T) {
	for level, heals := range map[int]bool{ExpiryLevel - 1: false, ExpiryLevel: true} {
		s := messagetest.New(t, Type())
		s.Level = level
		if _, err := messagetest.Do[pb.Change](s, pb.OpSet, &pb.SetRequest{Key: "a", Value: new(int64(5))}); err != nil {
			t.Fatal(err)
		}

		// The second rejection must not extend the window.
		for i, want := range []bool{false, false, heals} {
			got, err := messagetest.Do[pb.Change](s, pb.OpAdd, &pb.AddRequest{Key: "a", Max: new(int64(5)), Ttl: 2})
			if err != nil || got.Applied != want {
				t.Errorf("level %d: the add after %d s = %v, %v, want applied %t", level, i, got, err, want)
			}
			s.Now += 1000
		}
	}
}

func TestEntriesOfOlderLevelsKeepTheirEffect(t *testing.T) {
	for level, isCurrent := range map[int]bool{ExpiryLevel - 1: false, ExpiryLevel: true} {
		s := messagetest.New(t, Type())
		s.Level = level
		if _, err := messagetest.Do[pb.Change](s, pb.OpSet, &pb.SetRequest{Key: "a", Value: new(int64(10))}); err != nil {
			t.Fatal(err)
		}

		got, err := messagetest.Do[pb.Change](s, pb.OpAdd, &pb.AddRequest{Key: "a", Delta: new(int64(-1)), Max: new(int64(5))})
		if err != nil || got.Applied != isCurrent {
			t.Errorf("level %d: a step towards the bounds = %v, %v, want applied %t", level, got, err, isCurrent)
		}

		got, err = messagetest.Do[pb.Change](s, pb.OpAdd, &pb.AddRequest{Key: "a", Ttl: 1})
		if err != nil || (got.ExpiresAt != nil) != isCurrent {
			t.Errorf("level %d: an add with a TTL = %v, %v, want an expiry: %t", level, got, err, isCurrent)
		}
	}
}
