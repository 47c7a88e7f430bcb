package users_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/users"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for record, err := range c.Users().Export(ctx, "ann") {
		if err != nil {
			log.Print(err)
			return
		}
		fmt.Println(record.Type, record.Kind, record.Data.AsMap())
	}

	if _, err := c.Users().Erase(ctx, "ann", users.All); err != nil {
		log.Print("repeat the erasure later: ", err)
	}
}
