package flags_test

import (
	"context"
	"encoding/json"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	shop := c.Flags().Set("flags-example", nil)
	if _, err := shop.Put(ctx, "new-checkout", flags.Boolean(false), nil); err != nil {
		log.Fatal(err)
	}
	fmt.Println(shop.Bool(ctx, "new-checkout", false, nil))

	if _, err := shop.On(ctx, "new-checkout", nil); err != nil {
		log.Fatal(err)
	}
	fmt.Println(shop.Bool(ctx, "new-checkout", false, nil))
	// Prints:
	// false
	// true
}

// A targeting rule serves a variant to the members of a segment.
func ExampleSet_Put() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	shop := c.Flags().Set("flags-targeting", &flags.SetOptions{Env: "production"})
	if _, err := shop.PutSegment(ctx, "testers", flags.SegmentConfig{Keys: []string{"ann"}}, nil); err != nil {
		log.Fatal(err)
	}

	_, err = shop.Put(ctx, "theme", flags.Config{
		Variants:       map[string]any{"old": "light", "new": "dark"},
		DefaultVariant: "old",
		Targeting:      json.RawMessage(`{"if": [{"$ref": "testers"}, "new"]}`),
	}, nil)
	if err != nil {
		log.Fatal(err)
	}

	for _, user := range []string{"ann", "bob"} {
		fmt.Println(user, shop.String(ctx, "theme", "light", flags.Context{"targetingKey": user}))
	}
	// Prints:
	// ann dark
	// bob light
}

// To change one field without overwriting a concurrent change, read the flag and put it back with its revision.
func ExampleSet_Get() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	shop := c.Flags().Set("flags-editing", nil)
	if _, err := shop.Put(ctx, "page-size", flags.Config{Variants: map[string]any{"small": 20, "large": 50}}, nil); err != nil {
		log.Fatal(err)
	}

	flag, err := shop.Get(ctx, "page-size")
	if err != nil {
		log.Fatal(err)
	}

	flag.DefaultVariant = "large"
	if _, err := shop.Put(ctx, flag.Key, flag.Config, &flags.WriteOptions{IfRevision: &flag.Revision}); err != nil {
		log.Fatal(err)
	}
	fmt.Println(shop.Int(ctx, "page-size", 10, nil))
	// Prints: 50
}

func ExampleSet_Kill() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	shop := c.Flags().Set("flags-incident", nil)
	if _, err := shop.Put(ctx, "search", flags.Boolean(true), nil); err != nil {
		log.Fatal(err)
	}

	if _, err := shop.Kill(ctx, "search", &flags.KillOptions{Reason: "outage"}); err != nil {
		log.Fatal(err)
	}
	for flag, err := range shop.List(ctx, &flags.ListOptions{State: flags.StateKilled}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(flag.Key, "is killed and serves", shop.Bool(ctx, flag.Key, true, nil))
	}

	if _, err := shop.LiftKill(ctx, "search", nil); err != nil {
		log.Fatal(err)
	}
	fmt.Println(shop.Bool(ctx, "search", false, nil))
	// Prints:
	// search is killed and serves false
	// true
}

// A service can start while its cluster is unreachable.
func ExampleSetOptions() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:1"}, AllowOffline: true})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	f := c.Flags().Set("shop", &flags.SetOptions{File: "testdata/flags.json"})
	fmt.Println(f.String(ctx, "banner", "none", flags.Context{"targetingKey": "u2"}))
	// Output: b
}
