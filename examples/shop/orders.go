package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
)

// order is the payload of a task.
type order struct {
	ID, User, Product string
}

func (s *shop) buy(w http.ResponseWriter, r *http.Request) error {
	// Ignore cancellation, so that a customer who closes the page does not leave the order half done.
	ctx := context.WithoutCancel(r.Context())
	product, err := productOf(r)
	o := order{ID: r.FormValue("order"), User: userOf(r), Product: product}
	switch {
	case err != nil:
		return err
	case !validName.MatchString(o.ID):
		return client.ErrInvalid
	case o.User == "":
		http.Error(w, "Please log in first.", http.StatusUnauthorized)
		return nil
	}

	// Reserve one unit. The decrement is atomic and is not applied if the stock would become negative.
	sale, err := s.holdfast.Counters().Add(ctx, stockKey(o.Product), -1, &counters.AddOptions{Min: new(int64(0))})
	if err != nil {
		return err
	}

	if !sale.Applied {
		http.Error(w, "Sorry, it is sold out.", http.StatusConflict)
		return nil
	}

	err = s.placeOrder(ctx, o)
	if err != nil && !errors.Is(err, client.ErrOutcomeUnknown) { // no order was created, so put the unit back in stock
		if _, err := s.holdfast.Counters().Add(ctx, stockKey(o.Product), 1, nil); err != nil {
			return err
		}
	}

	if err := ignoreConflict(err); err != nil { // a conflict means that this order was already submitted
		return err
	}

	goHome(w, r)
	return nil
}

// placeOrder enqueues the order for the workers and records an activity event.
func (s *shop) placeOrder(ctx context.Context, o order) error {
	opts := &queues.EnqueueOptions{FairnessKey: o.User, UniqueKey: o.User + "/" + o.ID, UniqueWindow: time.Hour}
	if _, err := s.holdfast.Queues().EnqueueJSON(ctx, name, "order", o, opts); err != nil {
		return err
	}

	properties := map[string]any{"product": o.Product, "price": catalog()[o.Product]}
	completed := activity.Action{UserID: o.User, Event: "Order Completed", Properties: properties}
	if err := s.holdfast.Activity().Project(name).Track(ctx, completed); err != nil {
		slog.Warn("cannot record the order event", "error", err)
	}
	return nil
}

// runWorker runs a worker that fulfils orders until ctx is done.
func (s *shop) runWorker(ctx context.Context) error {
	w := s.holdfast.Queues().NewWorker([]string{name}, nil)
	w.Handle("order", queues.JSON(s.fulfil))
	return w.Run(ctx)
}

// fulfil uploads the invoice of an order and notifies the customer. It may run more than once for an order, so idempotency
// keys ensure a single invoice and a single notification.
func (s *shop) fulfil(ctx context.Context, t *queues.Task, o order) error {
	text := strings.NewReader(fmt.Sprintf("Invoice for %s\n\n%s: %d euros\n", o.User, o.Product, catalog()[o.Product]))
	options := &files.UploadOptions{Name: "Invoice for " + o.Product, Owner: o.User, Key: "invoice-" + t.ID}
	invoice, err := s.holdfast.Files().Space(name).Upload(ctx, text, text.Size(), options)
	if err != nil {
		return err
	}

	message := &notifications.SendOptions{Variables: map[string]any{"product": o.Product, "invoice": invoice.ID}, Key: "ordered-" + t.ID}
	_, err = s.holdfast.Notifications().Send(ctx, "ordered", []string{o.User}, message)
	return err
}

func (s *shop) invoice(w http.ResponseWriter, r *http.Request) error {
	file, err := s.holdfast.Files().Get(r.Context(), r.PathValue("id"))
	if err != nil {
		return err
	}

	if user := userOf(r); user == "" || file.Owner != user || file.Space != name {
		return client.ErrNotFound
	}

	// The browser fetches the content from Holdfast, with a URL that can only read this invoice.
	options := &files.SignURLsOptions{ExpiresIn: 5 * time.Minute, Disposition: files.Inline, ContentType: "text/plain; charset=utf-8"}
	urls, err := s.holdfast.Files().Space(name).SignURLs(r.Context(), []string{file.ID}, options)
	if err != nil {
		return err
	}

	http.Redirect(w, r, urls[0].URL, http.StatusSeeOther)
	return nil
}
