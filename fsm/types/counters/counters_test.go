package counters

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// The semantics of the operations are tested against the model in cluster-tests/models/types/counters.

func TestEncodingsMatchGoldenFiles(t *testing.T) {
	messagetest.Golden(t, "row", &pb.StoredCounter{Value: -5, ExpiresAtMs: 1_700_000_000_000})
	messagetest.Golden(t, "add", &pb.AddRequest{Key: "a/b", Delta: new(int64(-1)), Ttl: 1.5, Min: new(int64(0)), Max: new(int64(9))})
	messagetest.Golden(t, "set", &pb.SetRequest{Key: "a/b", Value: new(int64(7)), Ttl: 60, IfValue: new(int64(0))})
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
