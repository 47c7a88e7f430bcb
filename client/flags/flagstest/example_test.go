package flagstest_test

import (
	"context"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/flagstest"
)

func Example() {
	t := &testing.T{} // in a test, use its own t

	double := flagstest.New(t)
	double.Set("new-checkout", false)
	double.SetFor("new-checkout", "ann", true)

	for _, user := range []string{"ann", "bob"} {
		fmt.Println(user, double.Flags.Bool(context.Background(), "new-checkout", false, flags.Context{"targetingKey": user}))
	}
	// Output:
	// ann true
	// bob false
}
