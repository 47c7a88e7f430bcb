package counters_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
)

// A lower bound keeps a shop from selling more than it has.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Counters().Set(ctx, "stock/lamp", 2, nil); err != nil {
		log.Fatal(err)
	}

	for range 3 {
		sale, err := c.Counters().Add(ctx, "stock/lamp", -1, &counters.AddOptions{Min: new(int64(0))})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("sold:", sale.Applied, "left:", sale.Value)
	}
	// Prints:
	// sold: true left: 1
	// sold: true left: 0
	// sold: false left: 0
}

// Allow two attempts in the 15 minutes after the first one.
func ExampleService_Add() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	opts := &counters.AddOptions{Max: new(int64(2)), TTL: 15 * time.Minute}
	for range 3 {
		attempt, err := c.Counters().Add(ctx, "attempts/alice", 1, opts)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("allowed:", attempt.Applied)
	}
	// Prints:
	// allowed: true
	// allowed: true
	// allowed: false
}

// A deleted counter reads as 0, but cannot be deleted again.
func ExampleService_Delete() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Counters().Add(ctx, "drafts/alice", 7, nil); err != nil {
		log.Fatal(err)
	}
	if err := c.Counters().Delete(ctx, "drafts/alice"); err != nil {
		log.Fatal(err)
	}

	counter, err := c.Counters().Get(ctx, "drafts/alice")
	if err != nil {
		log.Fatal(err)
	}
	err = c.Counters().Delete(ctx, "drafts/alice")
	fmt.Println(counter.Value, errors.Is(err, client.ErrNotFound))
	// Prints: 0 true
}

func ExampleService_List() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for _, key := range []string{"votes/yes", "votes/no", "votes/yes"} {
		if _, err := c.Counters().Add(ctx, key, 1, nil); err != nil {
			log.Fatal(err)
		}
	}

	for counter, err := range c.Counters().List(ctx, &counters.ListOptions{Prefix: "votes/"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(counter.Key, counter.Value)
	}
	// Prints:
	// votes/no 1
	// votes/yes 2
}

// Lock a user out for ten minutes from now, whenever the window of attempts began.
func ExampleService_Expire() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Counters().Add(ctx, "failures/bob", 5, &counters.AddOptions{TTL: time.Minute}); err != nil {
		log.Fatal(err)
	}

	lockout, err := c.Counters().Expire(ctx, "failures/bob", counters.Expiry{TTL: 10 * time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(lockout.Value, time.Until(lockout.ExpiresAt) > time.Minute)
	// Prints: 5 true
}

// Read the likes of several posts, reset them all, and read them again.
func ExampleService_GetBatch() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Counters().Set(ctx, "likes/2", 7, &counters.SetOptions{IfAbsent: true}); err != nil {
		log.Fatal(err)
	}

	for range 2 {
		likes, err := c.Counters().GetBatch(ctx, "likes/1", "likes/2")
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(likes[0].Value, likes[1].Value)

		if err := c.Counters().DeletePrefix(ctx, "likes/"); err != nil {
			log.Fatal(err)
		}
	}
	// Prints:
	// 0 7
	// 0 0
}
