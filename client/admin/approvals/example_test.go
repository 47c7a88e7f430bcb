package approvals_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/approvals"
	"github.com/holdfastdb/holdfast/client/admin/keys"
	"github.com/holdfastdb/holdfast/client/limits"
)

// A change to a protected policy waits for a second person.
func Example() {
	ctx := context.Background()
	addrs := []string{"127.0.0.1:7400"}
	c, err := client.Dial(ctx, client.Config{Addrs: addrs})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// Approvals need credentials that belong to people.
	dialAs := func(person string) *client.Client {
		key, err := c.Keys().Create(ctx, person, []string{"admin:limits"}, &keys.CreateOptions{Owner: person})
		if err != nil {
			log.Fatal(err)
		}

		personal, err := client.Dial(ctx, client.Config{Addrs: addrs, APIKey: key.Secret})
		if err != nil {
			log.Fatal(err)
		}
		return personal
	}

	author := dialAs("author@example.com")
	defer author.Close()
	reviewer := dialAs("reviewer@example.com")
	defer reviewer.Close()

	if err := author.Approvals().Protect(ctx, approvals.KindPolicy, "payments/*"); err != nil {
		log.Fatal(err)
	}
	_, err = author.Limits().CreatePolicy(ctx, "payments/refunds", limits.PolicyConfig{Limit: 5, Window: time.Minute})
	fmt.Println("needs approval:", errors.Is(err, client.ErrApprovalRequired))

	for request, err := range reviewer.Approvals().List(ctx, &approvals.ListOptions{State: approvals.StatePending}) {
		if err != nil {
			log.Fatal(err)
		}

		approved, err := reviewer.Approvals().Approve(ctx, request.Id, nil)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(approved.State, "by", approved.DecidedBy)
	}
	// Prints:
	// needs approval: true
	// applied by reviewer@example.com
}
