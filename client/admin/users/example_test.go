package users_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/users"
)

// Export the data of a user who closes their account, and then erase it. This user has no data, which is not an error.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for record, err := range c.Users().Export(ctx, "former-customer") {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(record.Type, record.Kind, record.Data)
	}

	erasure, err := c.Users().Erase(ctx, "former-customer", users.Sessions, users.Links)
	if err != nil {
		log.Fatal("repeat the erasure later: ", err)
	}
	for _, t := range erasure.Types {
		fmt.Println("erased from", t.Type)
	}
	// Prints:
	// erased from sessions
	// erased from links
}

func ExampleService_Get() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	summary, err := c.Users().Get(ctx, "new-customer", users.Sessions)
	if err != nil {
		log.Fatal(err)
	}
	for _, t := range summary.Types {
		fmt.Println(t.Type, t.Records)
	}
	// Prints: sessions 0
}
