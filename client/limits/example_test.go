package limits_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// A request can take more than one token. The decision contains the state of each limit that applied.
func ExampleService_Check() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "exports", limits.PolicyConfig{Limit: 10, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "exports", []string{"exporter"}, nil); err != nil {
		log.Fatal(err)
	}

	d, err := c.Limits().Check(ctx, limits.Request{Client: "exporter", Weight: 4})
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range d.Limits {
		fmt.Printf("%s: %d of %d used, scope %s\n", s.PolicyName, s.Used, s.Limit, s.Scope)
	}
	d, err = c.Limits().Check(ctx, limits.Request{Client: "exporter", Weight: 7})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("allowed:", d.Allowed, "wait:", d.RetryAfter > 0)
	// Prints:
	// exports: 4 of 10 used, scope client
	// allowed: false wait: true
}

// Async decides from leased tokens, so most calls need no round trip. For such a decision, Limits is empty and
// Remaining is the number of leased tokens.
func ExampleService_Async() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close() // returns unused tokens

	_, err = c.Limits().CreatePolicy(ctx, "searches", limits.PolicyConfig{Limit: 1000, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "searches", []string{"searcher"}, nil); err != nil {
		log.Fatal(err)
	}

	allowed := 0
	for range 100 {
		d, err := c.Limits().Async(ctx, limits.Request{Client: "searcher"})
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
func ExampleService_Reserve() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "completions", limits.PolicyConfig{Limit: 1000, Window: 24 * time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "completions", []string{"chatbot"}, nil); err != nil {
		log.Fatal(err)
	}

	r, err := c.Limits().Reserve(ctx, limits.Request{Client: "chatbot", Weight: 400}, &limits.ReserveOptions{TTL: time.Minute})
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
	d, err := c.Limits().Peek(ctx, limits.Request{Client: "chatbot"})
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

	_, err = c.Limits().CreatePolicy(ctx, "translations", limits.PolicyConfig{Limit: 1000, Window: 24 * time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "translations", []string{"translator"}, nil); err != nil {
		log.Fatal(err)
	}

	r, err := c.Limits().Reserve(ctx, limits.Request{Client: "translator", Weight: 400}, nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := r.Refund(ctx); err != nil {
		log.Fatal(err)
	}
	d, err := c.Limits().Peek(ctx, limits.Request{Client: "translator"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("left:", d.Remaining)
	// Prints: left: 1000
}

// Each allowed request occupies one slot of a concurrency limit. Release the slot when the work is done.
func ExampleService_Release() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	// A slot that is not released becomes free after ten minutes.
	_, err = c.Limits().CreatePolicy(ctx, "one-job", limits.PolicyConfig{Algorithm: limits.Concurrency, Limit: 1, Window: 10 * time.Minute})
	if err != nil {
		log.Fatal(err)
	}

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

// UpdatePolicy changes only the fields that are set. IfRevision guards against concurrent changes.
func ExampleService_UpdatePolicy() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	p, err := c.Limits().CreatePolicy(ctx, "signups", limits.PolicyConfig{Limit: 5, Window: time.Minute})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(p.Algorithm, p.Limit, p.Window)

	p, err = c.Limits().UpdatePolicy(ctx, "signups", &limits.UpdatePolicyOptions{Limit: new(uint32(20)), IfRevision: &p.Revision})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(p.Algorithm, p.Limit, p.Window)

	if err := c.Limits().DeletePolicy(ctx, "signups"); err != nil {
		log.Fatal(err)
	}
	_, err = c.Limits().GetPolicy(ctx, "signups")
	fmt.Println("deleted:", errors.Is(err, client.ErrNotFound))
	// Prints:
	// token_bucket 5 1m0s
	// token_bucket 20 1m0s
	// deleted: true
}

// An assignment can give some clients a limit of their own.
func ExampleService_Assign() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	_, err = c.Limits().CreatePolicy(ctx, "reports", limits.PolicyConfig{Limit: 10, Window: time.Hour})
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Limits().Assign(ctx, "reports", []string{"big-customer"}, &limits.AssignOptions{Limit: 500}); err != nil {
		log.Fatal(err)
	}

	status, err := c.Limits().GetStatus(ctx, limits.Request{Client: "big-customer"})
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range status.Limits {
		fmt.Println(s.PolicyName, s.Limit)
	}
	// Prints: reports 500
}
