package audit_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/audit"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for record, err := range c.Audit().Records(ctx, &audit.Filter{Area: "flags"}) {
		if err != nil {
			log.Print(err)
			return
		}
		fmt.Println(record.At.AsTime(), record.Principal, record.Operation, record.Target)
	}
}
