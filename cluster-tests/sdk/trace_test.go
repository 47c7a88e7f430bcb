package sdk_test

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestATraceSaysWhereAnOperationWasExecuted(t *testing.T) {
	c, _ := dialCluster(t, 0)
	q := limit(t, yearly(10))
	var first, second, peek conn.Trace
	begin := time.Now()

	for _, trace := range []*conn.Trace{&first, &second} {
		if _, err := c.Limits().Check(conn.WithTrace(t.Context(), trace), q); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := c.Limits().Peek(conn.WithTrace(t.Context(), &peek), q); err != nil {
		t.Fatal(err)
	}

	switch {
	case first.Shard == 0 || first.Shard != second.Shard || first.Client == [16]byte{} || first.Client != second.Client:
		t.Errorf("two operations of one client on one subject: %+v, %+v", first, second)
	case first.Seq != 1 || second.Seq != 2 || first.Query:
		t.Errorf("frames %d and %d, query %v", first.Seq, second.Seq, first.Query)
	case first.Index == 0 || second.Index <= first.Index:
		t.Errorf("index %d after %d", second.Index, first.Index)
	case second.Time.Before(first.Time) || first.Time.Before(begin.Add(-time.Second)) || first.Time.After(time.Now().Add(time.Second)):
		t.Errorf("shard time %s, then %s", first.Time, second.Time)
	case !peek.Query || peek.Seq != 0 || peek.Index < second.Index || peek.Shard != first.Shard:
		t.Errorf("the query: %+v after %+v", peek, second)
	}
}
