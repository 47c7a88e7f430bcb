package embedded_test

import (
	"context"
	"fmt"
	"log"
	"os"

	"github.com/holdfastdb/holdfast/embedded"
)

func Example() {
	dir, err := os.MkdirTemp("", "holdfast")
	if err != nil {
		log.Fatal(err)
	}
	defer os.RemoveAll(dir)

	// The second node finds the data of the first.
	for range 2 {
		if err := countVisit(context.Background(), dir); err != nil {
			log.Print(err)
		}
	}

	// Output:
	// visits: 1
	// visits: 2
}

func countVisit(ctx context.Context, dir string) error {
	node, err := embedded.Start(ctx, embedded.Config{Dir: dir})
	if err != nil {
		return err
	}
	defer node.Close()

	c, err := node.Client(ctx)
	if err != nil {
		return err
	}
	defer c.Close()

	visits, err := c.Counters().Add(ctx, "visits", 1, nil)
	if err != nil {
		return err
	}

	fmt.Println("visits:", visits.Value)
	return nil
}
