package links_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
)

// Create a link, get its QR code, and list the links of its owner. With Reuse, a second run gets the same link.
func ExampleLinks() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Fatal(err)
	}
	defer c.Close()

	link, err := c.Links().Create(ctx, &links.CreateRequest{
		LongUrl: "https://example.com/spring-sale", Alias: "spring", UserId: "marketing", Reuse: true,
	})
	if err != nil {
		log.Fatal(err)
	}
	image, err := c.Links().QRCode(ctx, &links.QRCodeRequest{ShortCode: link.ShortCode, Format: "svg"})
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(image.ContentType)

	for link, err := range c.Links().Search(ctx, &links.SearchRequest{UserId: "marketing"}) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(link.ShortCode, link.LongUrl)
	}
	// Prints:
	// image/svg+xml
	// spring https://example.com/spring-sale
}
