package sdk_test

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestTraceRecordsShardSequenceAndIndex(t *testing.T) {
	c, _ := dialCluster(t, 0)
	req := createPolicy(t, yearlyPolicy(10))
	var first, second, peek conn.Trace
	begin := time.Now()

	for _, trace := range []*conn.Trace{&first, &second} {
		if _, err := c.Limits().Check(conn.WithTrace(t.Context(), trace), req); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := c.Limits().Peek(conn.WithTrace(t.Context(), &peek), req); err != nil {
		t.Fatal(err)
	}

	switch {
	case first.Shard == 0 || first.Shard != second.Shard || first.Client == [16]byte{} || first.Client != second.Client:
		t.Errorf("traces = %+v, %+v, want the same shard and client", first, second)
	case first.Seq != 1 || second.Seq != 2 || first.Query:
		t.Errorf("Seq = %d, %d and Query = %v, want 1, 2 and false", first.Seq, second.Seq, first.Query)
	case first.Index == 0 || second.Index <= first.Index:
		t.Errorf("second Index = %d, want more than the first, %d", second.Index, first.Index)
	case second.Time.Before(first.Time) || first.Time.Before(begin.Add(-time.Second)) || first.Time.After(time.Now().Add(time.Second)):
		t.Errorf("shard times = %s, %s, want ascending and close to now", first.Time, second.Time)
	case !peek.Query || peek.Seq != 0 || peek.Index < second.Index || peek.Shard != first.Shard:
		t.Errorf("Peek trace = %+v, want a query on the same shard, no older than %+v", peek, second)
	}
}
