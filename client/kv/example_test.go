package kv_test

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/kv"
)

// Keep a shopping cart for a day.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.KV().Set(ctx, "cart:alice", []byte("lamp"), &kv.SetOptions{TTL: 24 * time.Hour}); err != nil {
		log.Fatal(err)
	}

	cart, err := c.KV().Get(ctx, "cart:alice")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Printf("%s\n", cart.Value)

	_, err = c.KV().Get(ctx, "cart:bob")
	fmt.Println(errors.Is(err, client.ErrNotFound))
	// Prints:
	// lamp
	// true
}

// A lock has one holder. Its random token keeps a holder whose lock has expired from releasing that of the next one.
func ExampleService_Set() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	token := []byte(rand.Text())
	for _, contender := range [][]byte{token, []byte(rand.Text())} {
		lock, err := c.KV().Set(ctx, "lock:report", contender, &kv.SetOptions{IfAbsent: true, TTL: 10 * time.Minute})
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("acquired:", lock.Applied)
	}

	err = c.KV().Delete(ctx, "lock:report", &kv.DeleteOptions{IfValue: &token})
	fmt.Println("released:", err == nil)
	// Prints:
	// acquired: true
	// acquired: false
	// released: true
}

// Each database has its own keys.
func ExampleService_Database() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	votes := c.KV().Database(1)
	for _, key := range []string{"votes:yes", "votes:no", "votes:yes"} {
		if _, err := votes.Increment(ctx, key, 1); err != nil {
			log.Fatal(err)
		}
	}

	for entry, err := range votes.List(ctx, &kv.ListOptions{Prefix: "votes:"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("%s %s\n", entry.Key, entry.Value)
	}
	// Prints:
	// votes:no 1
	// votes:yes 2
}
