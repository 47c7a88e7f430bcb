package suggest_test

import (
	"context"
	"fmt"
	"log"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/suggest"
)

func Example() {
	ctx := context.Background()
	c, err := client.Dial(ctx, client.Config{Addrs: []string{"127.0.0.1:7400"}})
	if err != nil {
		log.Print(err)
		return
	}
	defer c.Close()

	shop := c.Suggest("shop/en")
	if _, err := shop.Put(ctx, &suggest.Settings{Language: new("en")}); err != nil {
		log.Print(err)
		return
	}

	if _, err := shop.Import(ctx, &suggest.Phrase{Text: "MacBook Air", Weight: 900}, &suggest.Phrase{Text: "Macaroni"}); err != nil {
		log.Print(err)
		return
	}

	found, err := shop.Complete(ctx, "macbok")
	for _, suggestion := range found {
		fmt.Println(suggestion.Text)
	}

	fmt.Println(err, shop.Report(ctx, &suggest.Event{Type: suggest.Clicked, Text: "MacBook Air", User: "ann", Position: 1}))
}
