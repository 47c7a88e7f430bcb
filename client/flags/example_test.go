package flags_test

import (
	"context"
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

	f := c.Flags("shop", flags.Env("production"))
	item, err := f.Put(ctx, &flags.PutRequest{Key: "new-checkout", Definition: `{
		"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "off",
		"targeting": {"if": [{"==": [{"var": "plan"}, "pro"]}, "on", {"fractional": [["on", 25], ["off", 75]]}]}
	}`})
	if err != nil {
		log.Fatal(err)
	}
	if err := f.WaitFor(ctx, item.Revision); err != nil {
		log.Fatal(err)
	}
	fmt.Println(f.Bool(ctx, "new-checkout", false, flags.Context{"targetingKey": "ann", "plan": "pro"}))
	// Prints: true
}

// A service can start while its cluster is unreachable.
func ExampleFile() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:1"}, AllowOffline: true})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	f := c.Flags("shop", flags.File("testdata/flags.json"))
	fmt.Println(f.String(ctx, "banner", "none", flags.Context{"targetingKey": "u2"}))
	// Output: b
}
