package keys_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/keys"
)

// Only Create and Rotate return a secret.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	key, err := c.Keys().Create(ctx, "checkout", []string{"write:queues:checkout-*"}, nil)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("created", key.Name, "- has a secret:", key.Secret != "")

	for key, err := range c.Keys().List(ctx, &keys.ListOptions{Prefix: "checkout"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("listed", key.Name, "- has a secret:", key.Secret != "")
	}
	// Prints:
	// created checkout - has a secret: true
	// listed checkout - has a secret: false
}
