package links_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"time"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
)

// Create a link, get its QR code, and list the links of its owner. With Reuse, a second run gets the same link.
func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	opts := &links.CreateOptions{Alias: "spring", UserID: "spring-campaign", Reuse: true}
	link, err := c.Links().Create(ctx, "https://example.com/spring-sale", opts)
	if err != nil {
		log.Fatal(err)
	}

	image, err := c.Links().GetQRCode(ctx, link.ShortCode, &links.GetQRCodeOptions{Format: links.SVG})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(image.ContentType)

	for link, err := range c.Links().List(ctx, &links.ListOptions{UserID: "spring-campaign"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(link.ShortCode, link.LongURL)
	}
	// Prints:
	// image/svg+xml
	// spring https://example.com/spring-sale
}

// Change the target of a link and remove its expiry. The other settings stay.
func ExampleService_Update() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	link, err := c.Links().Create(ctx, "https://example.com/draft", &links.CreateOptions{
		ExpiresAt: time.Now().Add(24 * time.Hour),
		MaxClicks: 100,
	})
	if err != nil {
		log.Fatal(err)
	}

	link, err = c.Links().Update(ctx, link.ShortCode, &links.UpdateOptions{
		LongURL:   "https://example.com/final",
		ExpiresAt: new(time.Time{}),
	})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(link.LongURL, link.ExpiresAt.IsZero(), link.MaxClicks)
	// Prints:
	// https://example.com/final true 100
}

func ExampleService_Delete() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	link, err := c.Links().Create(ctx, "https://example.com/old", nil)
	if err != nil {
		log.Fatal(err)
	}
	if err := c.Links().Delete(ctx, link.ShortCode, nil); err != nil {
		log.Fatal(err)
	}

	_, err = c.Links().Get(ctx, link.ShortCode, nil)
	fmt.Println(errors.Is(err, client.ErrNotFound))
	// Prints:
	// true
}

// An invalid link does not keep the others from being created.
func ExampleService_CreateBatch() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	results, err := c.Links().CreateBatch(ctx, []links.BatchItem{
		{URL: "https://example.com/handbook", Options: &links.CreateOptions{Alias: "handbook", Reuse: true}},
		{URL: "ftp://example.com/archive"},
	}, nil)
	if err != nil {
		log.Fatal(err)
	}

	fmt.Println(results[0].ShortCode, results[0].Err)
	fmt.Println(errors.Is(results[1].Err, client.ErrInvalid))
	// Prints:
	// handbook <nil>
	// true
}

// Read the clicks of the last week, by hour. This link has had no visitors yet.
func ExampleService_GetStats() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	link, err := c.Links().Create(ctx, "https://example.com/poster", nil)
	if err != nil {
		log.Fatal(err)
	}

	stats, err := c.Links().GetStats(ctx, link.ShortCode, &links.StatsOptions{
		From:        time.Now().AddDate(0, 0, -7),
		Interval:    links.Hour,
		ExcludeBots: true,
	})
	if err != nil {
		log.Fatal(err)
	}

	fmt.Println(stats.Clicks, "clicks")
	for _, point := range stats.Series {
		fmt.Println(point.Start, point.Clicks)
	}
	// Prints:
	// 0 clicks
}

// Add a domain and create a link in it.
func ExampleService_CreateDomain() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	if _, err := c.Links().CreateDomain(ctx, &linkspb.DomainRequest{Name: "go.brand.example"}); err != nil {
		log.Fatal(err)
	}

	link, err := c.Links().Create(ctx, "https://example.com/careers", &links.CreateOptions{Domain: "go.brand.example", Alias: "jobs"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(link.ShortURL)
	// Prints:
	// https://go.brand.example/jobs
}
