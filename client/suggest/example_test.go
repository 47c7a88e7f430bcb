package suggest_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/suggest"
)

// Fill an index, complete a text that has a typo, and report which suggestion the user has chosen.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Suggest().ConfigureIndex(ctx, "products", suggest.IndexConfig{Language: "en"}, nil); err != nil {
		log.Fatal(err)
	}

	products := c.Suggest().Index("products")
	if _, err := products.Put(ctx, suggest.Phrase{Text: "MacBook Air", Weight: 900}, suggest.Phrase{Text: "Desk Lamp"}); err != nil {
		log.Fatal(err)
	}

	result, err := products.Complete(ctx, "macbok", nil)
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range result.Suggestions {
		fmt.Println(s.Text, s.Edits)
	}

	if err := products.Report(ctx, suggest.Event{Type: suggest.Clicked, Text: "MacBook Air", UserID: "shopper-7", Position: 1}); err != nil {
		log.Fatal(err)
	}
	// Prints:
	// MacBook Air 1
}

// Read the settings of an index, change one, and put them back unless someone else has changed them meanwhile.
func ExampleService_ConfigureIndex() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Suggest().ConfigureIndex(ctx, "recipes", suggest.IndexConfig{Language: "de"}, nil); err != nil {
		log.Fatal(err)
	}

	index, err := c.Suggest().GetIndex(ctx, "recipes")
	if err != nil {
		log.Fatal(err)
	}

	index.MinUsers = 50
	index, err = c.Suggest().ConfigureIndex(ctx, index.Name, index.IndexConfig, &suggest.ConfigureIndexOptions{IfRevision: &index.Revision})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(index.Language, index.MinUsers, index.MaxStale)
	// Prints:
	// de 50 10s
}

// Hide all phrases that contain a word.
func ExampleIndex_PutRule() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Suggest().ConfigureIndex(ctx, "watches", suggest.IndexConfig{}, nil); err != nil {
		log.Fatal(err)
	}

	watches := c.Suggest().Index("watches")
	if _, err := watches.Put(ctx, suggest.Phrase{Text: "watch strap"}, suggest.Phrase{Text: "watch replica"}); err != nil {
		log.Fatal(err)
	}
	if _, err := watches.PutRule(ctx, "no-fakes", suggest.RuleConfig{Action: suggest.Ban, Words: []string{"replica"}}); err != nil {
		log.Fatal(err)
	}

	result, err := watches.Complete(ctx, "wat", nil)
	if err != nil {
		log.Fatal(err)
	}
	for _, s := range result.Suggestions {
		fmt.Println(s.Text)
	}
	// Prints:
	// watch strap
}

// Invalid phrases are skipped, and the others are stored.
func ExampleIndex_Put() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Suggest().ConfigureIndex(ctx, "cities", suggest.IndexConfig{}, nil); err != nil {
		log.Fatal(err)
	}

	phrases := []suggest.Phrase{
		{Text: "Zurich", Weight: 400, Aliases: []string{"ZRH"}},
		{Text: "Atlantis", Weight: -1},
	}
	result, err := c.Suggest().Index("cities").Put(ctx, phrases...)
	if err != nil {
		log.Fatal(err)
	}

	fmt.Println("stored:", result.Stored)
	for _, r := range result.Rejected {
		fmt.Println("rejected:", phrases[r.Index].Text)
	}
	// Prints:
	// stored: 1
	// rejected: Atlantis
}

// Let a browser get personalized suggestions directly from the cluster.
func ExampleIndex_CreateTicket() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Suggest().ConfigureIndex(ctx, "books", suggest.IndexConfig{}, nil); err != nil {
		log.Fatal(err)
	}

	books := c.Suggest().Index("books")
	if err := books.Prefer(ctx, "reader-3", "poetry"); err != nil {
		log.Fatal(err)
	}

	ticket, err := books.CreateTicket(ctx, "reader-3", &suggest.CreateTicketOptions{TTL: 15 * time.Minute, ReadOnly: true})
	if err != nil {
		log.Fatal(err)
	}

	// The page requests /api/v1/suggest/books?q=TEXT&ticket=TOKEN, with ticket.Token as TOKEN.
	fmt.Println("valid for", time.Until(ticket.ExpiresAt).Round(time.Minute))
	// Prints:
	// valid for 15m0s
}
