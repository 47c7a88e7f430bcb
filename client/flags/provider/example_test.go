package provider_test

import (
	"context"
	"fmt"
	"log"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/provider"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	shop := c.Flags().Set("flags-openfeature", nil)
	if _, err := shop.Put(ctx, "new-checkout", flags.Boolean(true), nil); err != nil {
		log.Fatal(err)
	}

	if err := openfeature.SetProviderAndWait(provider.New(shop)); err != nil {
		log.Fatal(err)
	}
	defer openfeature.Shutdown()

	ann := openfeature.NewEvaluationContext("ann", map[string]any{"plan": "pro"})
	fmt.Println(openfeature.NewDefaultClient().Boolean(ctx, "new-checkout", false, ann))
	// Prints: true
}
