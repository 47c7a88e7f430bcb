package limits_test

import (
	"context"
	"fmt"
	"log"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// A request can take more than one token. The decision contains the state of each limit that applied.
func ExampleLimits_Check() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	d, err := c.Limits().Check(ctx, limits.Request{Client: "bob", Weight: 4})
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range d.Limits {
		fmt.Printf("%s: %d of %d used, scope %s\n", s.PolicyName, s.Used, s.Limit, s.Scope)
	}
	d, err = c.Limits().Check(ctx, limits.Request{Client: "bob", Weight: 7})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("allowed:", d.Allowed, "wait:", d.RetryAfter > 0)
	// Prints:
	// of-bob: 4 of 10 used, scope client
	// allowed: false wait: true
}

// Async decides from leased tokens, so most calls need no round trip. For such a decision, Limits is empty and
// Remaining is the number of leased tokens.
func ExampleLimits_Async() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close() // returns unused tokens

	allowed := 0
	for range 100 {
		d, err := c.Limits().Async(ctx, limits.Request{Client: "carol"})
		if err != nil {
			log.Fatal(err)
		}
		if d.Allowed {
			allowed++
		}
	}
	fmt.Println(allowed, "of 100 allowed")
	// Prints: 100 of 100 allowed
}

// Sometimes the cost is only known afterwards, for example the length of a text that a language model generates.
// Reserve an estimate, and commit the actual cost.
func ExampleLimits_Reserve() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	r, err := c.Limits().Reserve(ctx, limits.Request{Client: "dave", Weight: 400}, time.Minute)
	if err != nil {
		log.Fatal(err)
	}
	if !r.Allowed {
		log.Fatal("denied, retry after ", r.RetryAfter)
	}
	fmt.Println("left with the estimate taken:", r.Remaining)

	if err := r.Commit(ctx, 250); err != nil {
		log.Fatal(err)
	}
	d, err := c.Limits().Peek(ctx, limits.Request{Client: "dave"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("left after the work:", d.Remaining)
	// Prints:
	// left with the estimate taken: 600
	// left after the work: 750
}

// Refund gives the reserved tokens back if the work was not done.
func ExampleReservation_Refund() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	r, err := c.Limits().Reserve(ctx, limits.Request{Client: "erin", Weight: 400}, time.Minute)
	if err != nil {
		log.Fatal(err)
	}
	if err := r.Refund(ctx); err != nil {
		log.Fatal(err)
	}
	d, err := c.Limits().Peek(ctx, limits.Request{Client: "erin"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("left:", d.Remaining)
	// Prints: left: 1000
}

// Each allowed request occupies one slot of a concurrency limit. Release the slot when the work is done.
func ExampleLimits_Release() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()
	policies := pb.NewPoliciesClient(c.Conn())
	p, err := policies.CreatePolicy(ctx, &pb.CreatePolicyRequest{
		Name: "one-job", Algorithm: "concurrency", RateLimit: 1, TimeWindow: 600, // a slot that is not released becomes free after ten minutes
	})
	if err != nil {
		log.Fatal(err)
	}
	defer policies.DeletePolicy(ctx, &pb.DeletePolicyRequest{PolicyId: p.PolicyId})

	req := limits.Request{Client: "frank", Policies: []string{"one-job"}}
	first, err := c.Limits().Check(ctx, req)
	if err != nil {
		log.Fatal(err)
	}
	second, err := c.Limits().Check(ctx, req)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(first.Allowed, second.Allowed)

	if err := c.Limits().Release(ctx, req, first.ReleaseToken); err != nil {
		log.Fatal(err)
	}
	third, err := c.Limits().Check(ctx, req)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(third.Allowed)
	// Prints:
	// true false
	// true
}
