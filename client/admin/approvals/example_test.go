package approvals_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	pending, err := c.Approvals().List(ctx, "pending")
	if err != nil {
		log.Print(err)
		return
	}
	for _, request := range pending {
		fmt.Println("waiting for a second person:", request)
	}
}
