package flagstest_test

import (
	"testing"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/flagstest"
)

func Example() {
	_ = func(t *testing.T) { // the body of a test
		double := flagstest.New(t)
		double.Set("new-checkout", false)
		double.SetFor("new-checkout", "ann", true)

		if !double.Bool(t.Context(), "new-checkout", false, flags.Context{"targetingKey": "ann"}) {
			t.Error("ann got the old checkout")
		}
	}
}
