package holdfasttest_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

func Example() {
	_ = func(t *testing.T) { // the body of a test
		cluster := holdfasttest.Start(t, 3)
		cluster.StopNode(0)

		if _, err := cluster.Client().Counters().Add(t.Context(), "visits", 1, nil); err != nil {
			t.Errorf("Add failed with two of three nodes running: %v", err)
		}
	}
}
