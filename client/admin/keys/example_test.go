package keys_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/keys"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	key, err := c.Keys().Create(ctx, &keys.CreateRequest{Name: "shop", Grants: []string{"write:queues:shop-*", "read:flags"}})
	if err != nil {
		log.Print(err)
		return
	}
	fmt.Println("only this call returns the secret:", key.Secret)
}
