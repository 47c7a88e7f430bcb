package main

import (
	"context"
	"errors"
	"net/http"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/suggest"
)

// catalog returns the prices of the products, in euros.
func catalog() map[string]int {
	return map[string]int{"Desk Lamp": 39, "Espresso Cups": 18, "Floor Lamp": 129, "Wool Blanket": 79}
}

func stockKey(product string) string { return "stock/" + product }

// productOf returns the product in a form, or an error if it is not in the catalog.
func productOf(r *http.Request) (string, error) {
	product := r.FormValue("product")
	if _, ok := catalog()[product]; !ok {
		return "", client.ErrNotFound
	}
	return product, nil
}

// ignoreConflict returns err, or nil if err only says that the object already exists.
func ignoreConflict(err error) error {
	if errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}

// setUp creates the shop's settings, and stocks two units of each product that has no stock.
func setUp(ctx context.Context, c *client.Client) error {
	_, policyErr := c.Limits().CreatePolicy(ctx, &limits.NewPolicy{Name: name, Scope: "ip", RateLimit: 300, TimeWindow: 60})
	_, flagErr := c.Flags("default").Put(ctx, &flags.PutRequest{
		Key: "free-shipping", Definition: `{"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "on"}`,
		Revision: new(uint32(0)), // create only: a restart must not overwrite an operator's change
	})

	_, templateErr := c.Notifications().PutTemplate(ctx, &notifications.Template{
		TemplateId: "ordered", Channels: []string{notifications.InApp},
		Content: []*notifications.Content{{Language: "en", Title: "Your {{.product}} is on its way", Body: "Thank you for your order."}},
	})

	_, spaceErr := c.Files().PutSpace(ctx, &files.Space{Space: name})
	_, projectErr := c.Activity(name).Put(ctx, nil)

	_, indexErr := c.Suggest(name).Put(ctx, &suggest.Settings{Language: new("en")})
	if err := errors.Join(ignoreConflict(policyErr), ignoreConflict(flagErr), templateErr, spaceErr, projectErr, indexErr); err != nil {
		return err
	}

	for product := range catalog() {
		_, phraseErr := c.Suggest(name).Import(ctx, &suggest.Phrase{Text: product})
		_, stockErr := c.Counters().Add(ctx, stockKey(product), 2, counters.Max(2))
		if err := errors.Join(phraseErr, stockErr); err != nil {
			return err
		}
	}
	return c.Limits().Assign(ctx, name, "*")
}
