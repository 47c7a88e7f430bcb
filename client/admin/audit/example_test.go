package audit_test

import (
	"context"
	"fmt"
	"log"
	"time"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// Find out what happened to a rate limit policy.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "audited-api", limits.PolicyConfig{Limit: 100, Window: time.Minute})
	if err != nil {
		log.Fatal(err)
	}

	for record, err := range c.Audit().List(ctx, &auditpb.ListRecordsRequest{Area: "limits", Target: "audited-api"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(record.Operation, record.Target)
	}
	// Prints: CreatePolicy audited-api
}
