package demo

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"net/http"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/counters"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/kv"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/client/suggest"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// funnel returns the events of a visit that ends with an order.
func funnel() []string {
	return []string{"Product Viewed", "Product Added", "Checkout Started", "Order Completed"}
}

// funnelDepth returns a random number of funnel steps for a visit. Each further step has a probability of 60%.
func funnelDepth() (depth int) {
	for depth = 1; depth < len(funnel()) && rand.IntN(5) < 3; {
		depth++
	}
	return depth
}

// randomUser returns a customer or one of many guests.
func randomUser() string {
	if oneIn(3) {
		return pickPopular(customers())
	}
	return fmt.Sprint("guest-", rand.IntN(5000))
}

// visitEvents returns the first depth funnel events of a visit, one second apart, with the last one at end.
func visitEvents(user string, p product, end time.Time, depth int) (events []activity.Action) {
	for i, event := range funnel()[:depth] {
		properties := map[string]any{"product": p.title, "category": p.category, "price": p.price}
		events = append(events, activity.Action{UserID: user, Event: event, Properties: properties, At: end.Add(time.Duration(i+1-depth) * time.Second)})
	}
	return events
}

// visit simulates the nth customer visit.
func (s *Shop) visit(ctx context.Context, n int) error {
	user := randomUser()
	p := pickPopular(products())
	depth := funnelDepth()

	scraperErr := errorOf(s.Client.Limits().Check(ctx, limits.Request{Client: "scraper"})) // a client that is always over its limit
	checkout := s.Client.Flags().Set("default", nil).BoolDetails(ctx, "new-checkout", false, flags.Context{"targetingKey": user})
	err := errors.Join(scraperErr,
		errorOf(s.Client.Limits().Check(ctx, limits.Request{Client: user})),
		errorOf(s.Client.Flags().Set("default", nil).Expose(ctx, "new-checkout", user, checkout.Variant)),
		s.clickLink(ctx, p), s.search(ctx, user, p),
	)

	const visitsPerJourney = 60 // track few visits, or the live traffic would dwarf the seeded history in all charts
	if n%visitsPerJourney == 0 {
		err = errors.Join(err, s.Client.Activity().Project(shopName).Track(ctx, visitEvents(user, p, time.Now(), depth)...))
	}

	const visitsPerSample = 20
	if n%visitsPerSample == 0 {
		err = errors.Join(err, errorOf(s.Client.Metrics().Database("").Push(ctx, metricSamples(time.Now()), nil)))
	}

	switch {
	case depth == len(funnel()):
		err = errors.Join(err, s.buy(ctx, user, p))
	case depth > 1: // the visitor has added the product, but leaves without ordering it
		err = errors.Join(err, s.saveCart(ctx, user, p))
	}
	return err
}

// saveCart keeps a visitor's shopping cart for an hour.
func (s *Shop) saveCart(ctx context.Context, user string, p product) error {
	cart := fmt.Appendf(nil, `{"product":%q,"quantity":1}`, p.slug())
	return errorOf(s.Client.KV().Set(ctx, "cart:"+user, cart, &kv.SetOptions{TTL: time.Hour}))
}

// clickLink clicks on the short link of a product.
func (s *Shop) clickLink(ctx context.Context, p product) error {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, s.URL+"/"+p.slug(), http.NoBody)
	if err != nil {
		return err
	}

	req.Header.Set("User-Agent", pickPopular(browsers()))
	req.Header.Set("Referer", pickPopular([]string{"https://search.example/", "https://news.example/", "https://mail.example/"}))
	resp, err := http.DefaultTransport.RoundTrip(req) // does not follow the redirect
	if err != nil {
		return err
	}
	return resp.Body.Close()
}

func (s *Shop) search(ctx context.Context, user string, p product) error {
	const typedChars = 4
	index := s.Client.Suggest().Index(shopName)
	chosen := suggest.Event{Type: suggest.Searched, Text: p.title, UserID: user}
	if oneIn(3) {
		chosen.Type = suggest.Clicked
		chosen.Position = 1
	}

	return cmp.Or(
		errorOf(index.Complete(ctx, p.title[:typedChars], nil)),
		index.Report(ctx, suggest.Event{Type: suggest.Shown, Text: p.title, UserID: user, Position: 1}, chosen),
	)
}

func (s *Shop) logIn(ctx context.Context, user string) (sessions.Tokens, error) {
	return s.Client.Sessions().Create(ctx, user, &sessions.CreateOptions{
		IP: fmt.Sprint("203.0.113.", rand.IntN(250)), Device: map[string]any{"user_agent": pickPopular(browsers())},
	})
}

func (s *Shop) buy(ctx context.Context, user string, p product) error {
	login, err := s.logIn(ctx, user)
	if err != nil {
		return err
	}

	sale, err := s.Client.Counters().Add(ctx, "stock/"+p.slug(), -1, &counters.AddOptions{Min: new(int64(0))})
	if err != nil || !sale.Applied {
		return err
	}

	number, err := s.Client.Counters().Add(ctx, "orders", 1, nil)
	if err != nil {
		return err
	}

	err = errors.Join(
		errorOf(s.Client.Sessions().Validate(ctx, login.Token, nil)),
		errorOf(s.Client.Flags().Set("default", nil).Convert(ctx, "new-checkout", user, "paid")),
		s.submitOrder(ctx, fmt.Sprint("order-", 1000+number.Value), user, p, oneIn(30)),
	)

	if oneIn(2) {
		err = errors.Join(err, errorOf(s.Client.Sessions().Logout(ctx, login.Token, nil)))
	}
	return err
}

// order is the payload of the tasks of an order.
type order struct {
	ID       string `json:"id"`
	User     string `json:"user"`
	Product  string `json:"product"`
	Price    int    `json:"price"`
	Declined bool   `json:"declined,omitempty"`
}

func (s *Shop) submitOrder(ctx context.Context, id, user string, p product, declined bool) error {
	payload, err := json.Marshal(order{id, user, p.title, p.price, declined})
	if err != nil {
		return err
	}

	step := func(name string, after ...string) queues.NewTask {
		opts := queues.EnqueueOptions{FairnessKey: user, DependsOn: after}
		return queues.NewTask{Queue: "orders", Name: name, Type: name, Payload: payload, Options: opts}
	}
	return errorOf(s.Client.Queues().SubmitWorkflow(ctx, id, []queues.NewTask{step("charge"), step("invoice", "charge"), step("ship", "charge")}))
}

// runWorker runs the tasks of the shop until ctx is canceled.
func (s *Shop) runWorker(ctx context.Context) error {
	opts := &queues.WorkerOptions{ID: "demo", StopTimeout: new(time.Second), Logger: slog.New(slog.DiscardHandler)}
	w := s.Client.Queues().NewWorker([]string{"orders", "chores"}, opts)
	w.Handle("charge", queues.JSON(func(ctx context.Context, _ *queues.Task, o order) error {
		if o.Declined {
			return errors.New("the bank has declined the card")
		}
		return sleep.For(ctx, rand.N(3*time.Second))
	}))

	w.Handle("invoice", queues.JSON(func(ctx context.Context, _ *queues.Task, o order) error {
		text := strings.NewReader(fmt.Sprintf("Invoice for %s\n\n%s: %d euros\n", o.ID, o.Product, o.Price))
		opts := &files.UploadOptions{Name: o.ID + ".txt", Owner: o.User}
		return errorOf(s.Client.Files().Space("invoices").Upload(ctx, text, text.Size(), opts))
	}))

	w.Handle("ship", queues.JSON(func(ctx context.Context, _ *queues.Task, o order) error {
		opts := &notifications.SendOptions{Variables: map[string]any{"product": o.Product}}
		return errorOf(s.Client.Notifications().Send(ctx, "shipped", []string{o.User}, opts))
	}))

	w.Handle("restock", func(ctx context.Context, _ *queues.Task) error { return s.fillCounters(ctx) })
	w.HandleDefault(func(context.Context, *queues.Task) error { return nil })
	return w.Run(ctx)
}
