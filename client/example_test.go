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

// Connect once, and check the limit before you handle a request.
func Example() {
	ctx := context.Background()

	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	for range 3 {
		d, err := c.Limits().Check(ctx, limits.Request{Client: "alice", Resource: "/orders"})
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

// Use a generated gRPC client directly, here to create and delete a policy.
func ExampleClient_Conn() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	policies := limitspb.NewPoliciesClient(c.Conn())
	p, err := policies.CreatePolicy(ctx, &limitspb.CreatePolicyRequest{
		Name: "api", Algorithm: "token_bucket", RateLimit: 100, TimeWindow: 60, OnUnavailable: "allow",
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(p.Name, "gives", p.RateLimit, "tokens in", p.TimeWindow, "seconds")

	_, err = policies.DeletePolicy(ctx, &limitspb.DeletePolicyRequest{PolicyId: p.PolicyId})
	if err != nil {
		log.Fatal(err)
	}
	// Prints: api gives 100 tokens in 60 seconds
}
