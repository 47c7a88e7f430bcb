package main

import (
	"context"
	"crypto/rand"
	_ "embed"
	"errors"
	"fmt"
	"html/template"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/kv"
	"github.com/holdfastdb/holdfast/client/links"
)

//go:embed home.html
var homeText string

var homeTemplate = template.Must(template.New("home").Parse(homeText))

type homePage struct {
	User, Query  string
	LastQuery    string
	FreeShipping bool
	Offers       []offer
	Invoices     []*files.File
}

type offer struct {
	Product string
	Price   int
	Stock   int64
	// OrderID is generated on each page load, so submitting the same form twice creates only one order.
	OrderID string
}

func (s *shop) home(w http.ResponseWriter, r *http.Request) (err error) {
	ctx := r.Context()
	page := homePage{User: userOf(r), Query: r.FormValue("q")}
	page.FreeShipping = s.holdfast.Flags().Set("default", nil).Bool(ctx, "free-shipping", false, flags.Context{"targetingKey": page.User})
	if page.Offers, err = s.offers(ctx, page.Query); err != nil {
		return err
	}
	if page.User == "" {
		return homeTemplate.Execute(w, page)
	}

	if page.LastQuery, err = s.rememberSearch(ctx, page.User, page.Query); err != nil {
		return err
	}

	for invoice, err := range s.holdfast.Files().Space(name).List(ctx, &files.ListOptions{Owner: page.User}) {
		if err != nil {
			return err
		}
		page.Invoices = append(page.Invoices, invoice)
	}
	return homeTemplate.Execute(w, page)
}

// rememberSearch keeps a user's query for a day. If query is empty, it returns the one that was kept, if any.
func (s *shop) rememberSearch(ctx context.Context, user, query string) (last string, _ error) {
	key := "last-search:" + user
	if query != "" {
		_, err := s.holdfast.KV().Set(ctx, key, []byte(query), &kv.SetOptions{TTL: 24 * time.Hour})
		return "", err
	}

	entry, err := s.holdfast.KV().Get(ctx, key)
	if errors.Is(err, client.ErrNotFound) {
		return "", nil
	}
	if err != nil {
		return "", err
	}
	return string(entry.Value), nil
}

// offers returns the products that match query, or all products if query is empty.
func (s *shop) offers(ctx context.Context, query string) (offers []offer, _ error) {
	products := slices.Sorted(maps.Keys(catalog()))
	if query != "" {
		found, err := s.holdfast.Suggest().Index(name).Complete(ctx, query, nil)
		if err != nil {
			return nil, err
		}

		products = nil
		for _, suggestion := range found.Suggestions {
			products = append(products, suggestion.Text)
		}
	}

	for _, product := range products {
		stock, err := s.holdfast.Counters().Get(ctx, stockKey(product))
		if err != nil {
			return nil, err
		}
		offers = append(offers, offer{product, catalog()[product], stock.Value, rand.Text()})
	}
	return offers, nil
}

// share responds with a short link to a product.
func (s *shop) share(w http.ResponseWriter, r *http.Request) error {
	product, err := productOf(r)
	if err != nil {
		return err
	}

	// Short links cannot point to a loopback address, so use the URL that the shop would have in production.
	target := "https://shop.example/?q=" + url.QueryEscape(product)
	link, err := s.holdfast.Links().Create(r.Context(), target, &links.CreateOptions{UserID: userOf(r)})
	if err != nil {
		return err
	}

	w.Header().Set("Content-Type", "text/plain")
	_, err = fmt.Fprintln(w, link.ShortURL)
	return err
}
