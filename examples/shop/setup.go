package main

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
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
	_, policyErr := c.Limits().CreatePolicy(ctx, name, limits.PolicyConfig{Limit: 300, Window: time.Minute, Scope: limits.ScopeIP})
	_, flagErr := c.Flags().Set("default", nil).Put(ctx, "free-shipping", flags.Boolean(true), &flags.WriteOptions{
		IfRevision: new(uint32(0)), // create only: a restart must not overwrite an operator's change
	})

	_, templateErr := c.Notifications().PutTemplate(ctx, "ordered", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.InApp},
		Content: []notifications.Content{{
			Language: "en", Title: "Your {{.product}} is on its way", Body: "Thank you for your order.", Link: "/invoices/{{.invoice}}",
		}},
	})

	_, spaceErr := c.Files().ConfigureSpace(ctx, name, files.SpaceConfig{}, nil)
	_, projectErr := c.Activity().ConfigureProject(ctx, name, activity.ProjectConfig{}, nil)

	_, indexErr := c.Suggest().ConfigureIndex(ctx, name, suggest.IndexConfig{Language: "en"}, nil)
	if err := errors.Join(ignoreConflict(policyErr), ignoreConflict(flagErr), templateErr, spaceErr, projectErr, indexErr); err != nil {
		return err
	}

	for product := range catalog() {
		_, phraseErr := c.Suggest().Index(name).Put(ctx, suggest.Phrase{Text: product})
		_, stockErr := c.Counters().Add(ctx, stockKey(product), 2, &counters.AddOptions{Max: new(int64(2))})
		if err := errors.Join(phraseErr, stockErr); err != nil {
			return err
		}
	}
	return c.Limits().Assign(ctx, name, []string{limits.Everyone}, nil)
}
