package client_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// Connect once, set up a rate limit, and check the limit before you handle a request.
func Example() {
	ctx := context.Background()

	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "orders-api", limits.PolicyConfig{Limit: 2, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "orders-api", []string{"acme"}, nil); err != nil {
		log.Fatal(err)
	}

	for range 3 {
		d, err := c.Limits().Check(ctx, limits.Request{Client: "acme", Resource: "/orders"})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("allowed:", d.Allowed, "left:", d.Remaining)
	}
	// Prints:
	// allowed: true left: 1
	// allowed: true left: 0
	// allowed: false left: 0
}

// The error of an operation says whether the operation may have taken effect.
func ExampleDial() {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}, Timeout: 2 * time.Second})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	d, err := c.Limits().Check(ctx, limits.Request{Client: "somebody without a policy"})
	switch {
	case errors.Is(err, client.ErrOutcomeUnknown):
		log.Fatal("tokens may have been taken: ", err)
	case err != nil:
		log.Fatal("no tokens were taken: ", err)
	}

	fmt.Println("allowed:", d.Allowed, "unlimited:", d.Remaining == limits.Unlimited)
	// Prints: allowed: true unlimited: true
}

// Use a generated gRPC client for a call that has no method in the SDK, here to read the history of a policy.
func ExampleClient_Conn() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "partner-api", limits.PolicyConfig{Limit: 100, Window: time.Minute})
	if err != nil {
		log.Fatal(err)
	}

	history, err := limitspb.NewPoliciesClient(c.Conn()).PolicyHistory(ctx, &limitspb.PolicyHistoryRequest{PolicyId: "partner-api"})
	if err != nil {
		log.Fatal(err)
	}
	for _, change := range history.Changes {
		fmt.Println("revision", change.Revision, change.Action)
	}
	// Prints: revision 1 create
}
