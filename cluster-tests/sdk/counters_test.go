package sdk_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

func TestKeyThatIsNotUTF8DoesNotFailABatchOfCounters(t *testing.T) {
	c, _ := dialCluster(t, 0)
	key := holdfasttest.Name(t)
	if _, err := c.Counters().Add(t.Context(), key, 7, nil); err != nil {
		t.Fatal(err)
	}

	got, err := c.Counters().GetBatch(t.Context(), key+"\xff", key)
	if err != nil || len(got) != 2 || got[0].Key != "" || got[1].Value != 7 {
		t.Errorf("got %v, %v, want an empty counter and one with the value 7", got, err)
	}
}
