package counters_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
)

func ExampleCounters() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// Sell a lamp, unless none is left.
	sale, err := c.Counters().Add(ctx, "stock/lamp", -1, counters.Min(0))
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("sold:", sale.Applied, "left:", sale.Value)

	// Allow five attempts in the 15 minutes after the first one.
	attempt, err := c.Counters().Add(ctx, "attempts/alice", 1, counters.Max(5), counters.TTL(15*time.Minute))
	if err == nil && !attempt.Applied {
		fmt.Println("try again at", attempt.ExpiresAt)
	}
}
