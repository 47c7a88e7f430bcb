package demo

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"image"
	"image/color"
	"image/draw"
	"image/png"
	"math"
	"math/rand/v2"
	"strings"
	"time"

	core "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/admin/keys"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/suggest"
)

func (s *Shop) fillLimits(ctx context.Context) error {
	l := s.Client.Limits()
	return errors.Join(
		ignoreConflict(l.CreatePolicy(ctx, &limits.NewPolicy{Name: "customers", RateLimit: 30, TimeWindow: 60, Description: "Requests of one customer"})),
		ignoreConflict(l.CreatePolicy(ctx, &limits.NewPolicy{
			Name: "passwords", Algorithm: "sliding_log", RateLimit: 5, TimeWindow: 300, Scope: "ip", Description: "Attempts from one address",
		})),
		l.Assign(ctx, "customers", "*"),
	)
}

func (s *Shop) fillSessions(ctx context.Context) (err error) {
	for _, user := range customers() {
		err = cmp.Or(err, errorOf(s.logIn(ctx, user)))
	}
	return err
}

func (s *Shop) fillLinks(ctx context.Context) error {
	l := s.Client.Links()
	err := ignoreConflict(l.Domains().Add(ctx, &links.DomainRequest{Name: "go.shop.example"}))
	for _, p := range products() {
		request := &links.CreateRequest{LongUrl: "https://shop.example/" + p.category + "/" + p.slug(), Alias: p.slug(), UserId: "marketing", Tags: []string{p.category}}
		err = cmp.Or(err, ignoreConflict(l.Create(ctx, request)))
	}
	return err
}

func (s *Shop) fillFlags(ctx context.Context) error {
	f := s.Client.Flags("default")
	const onOrOff = `"state": "ENABLED", "variants": {"on": true, "off": false}`
	err := errorOf(f.PutSegment(ctx, &flags.PutRequest{Key: "testers", Definition: `{"keys": ["ann", "bob"]}`}))
	for key, definition := range map[string]string{
		"new-checkout":  `{` + onOrOff + `, "defaultVariant": "off", "targeting": {"fractional": [["on", 50], ["off", 50]]}}`,
		"free-shipping": `{` + onOrOff + `, "defaultVariant": "on"}`,
		"banner":        `{"state": "ENABLED", "variants": {"none": "", "sale": "Lamps: 20 % off"}, "defaultVariant": "sale"}`,
	} {
		err = cmp.Or(err, errorOf(f.Put(ctx, &flags.PutRequest{Key: key, Definition: definition})))
	}
	return cmp.Or(err, ignoreConflict(f.StartExperiment(ctx, &flags.StartExperimentRequest{Key: "new-checkout", Control: "off", Metrics: []string{"paid"}})))
}

func (s *Shop) fillQueues(ctx context.Context) error {
	q := s.Client.Queues()
	return errors.Join(
		errorOf(q.Configure(ctx, "orders", queues.Settings{MaxAttempts: new(3), Retention: new(time.Hour), DeadRetention: new(time.Hour)})),
		errorOf(q.PutSchedule(ctx, queues.NewSchedule{Name: "restock", Cron: "*/5 * * * *", Task: queues.NewTask{Queue: "chores"}})),
		errorOf(q.PutSchedule(ctx, queues.NewSchedule{Name: "sales-report", Cron: "30 2 * * *", Zone: "Europe/Berlin", Task: queues.NewTask{Queue: "chores"}})),
		errorOf(q.Enqueue(ctx, queues.NewTask{Queue: "chores", Type: "reminder", Payload: []byte(`{"to":"ann"}`), Delay: 24 * time.Hour})),
		s.submitOrder(ctx, "order-1", "ann", products()[0], false),
		s.submitOrder(ctx, "order-2", "bob", products()[7], true),
	)
}

func (s *Shop) fillCounters(ctx context.Context) (err error) {
	for i, p := range products() {
		err = cmp.Or(err, errorOf(s.Client.Counters().Set(ctx, "stock/"+p.slug(), int64(200-10*i))))
	}
	return err
}

func (s *Shop) fillNotifications(ctx context.Context) error {
	n := s.Client.Notifications()
	put := func(id, category, title, body string) error {
		return errorOf(n.PutTemplate(ctx, &notifications.Template{
			TemplateId: id, Category: category, Channels: []string{notifications.InApp}, Content: []*notifications.Content{{Language: "en", Title: title, Body: body}},
		}))
	}

	err := errors.Join(
		put("shipped", "orders", "Your {{.product}} is on its way", "It arrives in two days."),
		put("welcome", "account", "Welcome to the shop", "Shipping is free for your first order."),
		put("sale", "marketing", "Lamps: 20 % off", "Until Sunday."),
	)

	for _, user := range customers() {
		err = cmp.Or(err, n.PutProfile(ctx, &notifications.Profile{UserId: user, Email: user + "@example.com", Timezone: "Europe/Berlin"}))
	}

	return cmp.Or(err,
		errorOf(n.Send(ctx, notifications.Message{Template: "welcome"}, customers()...)),
		errorOf(n.SendToAll(ctx, notifications.Message{Template: "sale", Cron: "0 9 * * fri"})),
	)
}

func (s *Shop) fillFiles(ctx context.Context) error {
	f := s.Client.Files()
	err := errors.Join(
		errorOf(f.PutSpace(ctx, &files.Space{Space: "photos", Types: []string{"image/*"}, Steps: []string{"image"}})),
		errorOf(f.PutSpace(ctx, &files.Space{Space: "invoices", ExpireDays: new(uint32(1))})),
	)

	for i, p := range products()[:8] {
		photo := bytes.NewReader(stripedPNG(i))
		err = cmp.Or(err, errorOf(f.Upload(ctx, "photos", photo, photo.Size(), files.UploadOptions{Name: p.slug() + ".png", Owner: "marketing"})))
	}
	return err
}

// stripedPNG returns a picture with stripes in the nth color.
func stripedPNG(n int) []byte {
	const width, height, stripe = 640, 480, 80
	picture := image.NewRGBA(image.Rect(0, 0, width, height))
	for x := 0; x < width; x += stripe {
		shade := color.RGBA{R: uint8(40 + 25*n), G: uint8(90 + x/6), B: uint8(220 - 20*n), A: 255}
		draw.Draw(picture, image.Rect(x, 0, x+stripe, height), image.NewUniform(shade), image.Point{}, draw.Src)
	}

	var b bytes.Buffer
	_ = png.Encode(&b, picture) // writing to memory cannot fail
	return b.Bytes()
}

// fillActivity adds two weeks of visits, weighted toward recent days.
func (s *Shop) fillActivity(ctx context.Context) error {
	project := s.Client.Activity(shopName)
	if _, err := project.Put(ctx, nil); err != nil {
		return err
	}

	const visits, span = 6000, 14 * 24 * time.Hour
	var events []activity.Action
	for range visits {
		at := time.Now().Add(-time.Hour - min(rand.N(span), rand.N(2*span)))
		events = append(events, visitEvents(randomUser(), pickPopular(products()), at, funnelDepth())...)
	}
	return errors.Join(project.Track(ctx, events...), errorOf(project.Import(ctx, activity.FormatSegment, signUps(), 0)))
}

// signUps returns, as JSON lines, the events of anonymous visitors who open the home page. Some of them then log in as customers.
func signUps() (lines []string) {
	const visitors = 60
	line := func(visitor int, after time.Duration, fields string) {
		at := time.Now().Add(after - time.Duration(visitor+1)*2*time.Hour).Format(time.RFC3339)
		lines = append(lines, fmt.Sprintf(`{"anonymousId": "browser-%d", "timestamp": %q, %s}`, visitor, at, fields))
	}

	for i := range visitors {
		line(i, 0, `"type": "page", "properties": {"path": "/"}`)
		if i < len(customers()) {
			line(i, time.Minute, fmt.Sprintf(`"type": "identify", "userId": %q`, customers()[i]))
		}
	}
	return lines
}

const metricRules = `groups:
  - name: shop
    interval: 15s
    rules:
      - record: shop:orders:rate5m
        expr: sum(rate(shop_orders_total[5m]))
      - alert: SlowCheckout
        expr: shop_checkout_seconds > 0.25
        annotations: {summary: The checkout is slow in one region}
`

// fillMetrics adds an hour of samples, and the recording and alerting rules.
func (s *Shop) fillMetrics(ctx context.Context) error {
	var lines strings.Builder
	for at := time.Now().Add(-time.Hour); time.Since(at) > time.Minute; at = at.Add(time.Minute / 2) {
		lines.WriteString(metricSamples(at))
	}
	m := s.Client.Metrics()
	return errors.Join(errorOf(m.Push(ctx, lines.String())), errorOf(m.PutRules(ctx, shopName, metricRules)))
}

// metricSamples returns the shop's metrics at a given time. The values depend only on that time, so the series stay continuous across
// restarts.
func metricSamples(at time.Time) string {
	var lines strings.Builder
	for i, region := range []string{"eu", "us", "asia"} {
		minutes := float64(at.Unix()) / 60
		wave := math.Sin(minutes/7 + float64(2*i))
		fmt.Fprintf(&lines, "shop_orders_total{region=%q} %.0f %d\n", region, float64(30-8*i)*math.Mod(minutes, 1e5)+60*wave+60, at.UnixMilli())
		fmt.Fprintf(&lines, "shop_checkout_seconds{region=%q} %.3f %d\n", region, 0.12+0.09*float64(i)+0.04*wave, at.UnixMilli())
	}
	return lines.String()
}

func (s *Shop) fillSuggestions(ctx context.Context) error {
	index := s.Client.Suggest(shopName)
	if _, err := index.Put(ctx, &suggest.Settings{Language: new("en")}); err != nil {
		return err
	}

	var phrases []*suggest.Phrase
	for i, p := range products() {
		phrases = append(phrases, &suggest.Phrase{Text: p.title, Category: p.category, Weight: float64(1000 / (i + 1))})
	}

	return errors.Join(
		errorOf(index.Import(ctx, phrases...)),
		index.PutRule(ctx, &suggest.Rule{Name: "no-fakes", Action: suggest.Ban, Words: []string{"counterfeit"}}),
		index.PutRule(ctx, &suggest.Rule{Name: "lamp-sale", Action: suggest.Pin, Prefix: "lam", Text: "Floor Lamp"}),
	)
}

// fillAccess creates API keys and discards their secrets.
func (s *Shop) fillAccess(ctx context.Context) error {
	k := s.Client.Keys()
	return errors.Join(
		ignoreConflict(k.Create(ctx, &keys.CreateRequest{Name: "storefront", Owner: "ann@example.com", Grants: []string{"write:sessions", "write:queues", "read:flags"}})),
		ignoreConflict(k.Create(ctx, &keys.CreateRequest{Name: "dashboards", Owner: "bob@example.com", Grants: []string{"read:metrics", "read:activity:shop"}})),
	)
}

// fillApprovals creates a pending approval request, by protecting a policy and then trying to change it.
func (s *Shop) fillApprovals(ctx context.Context) error {
	const person = "carla"
	k := s.Client.Keys()
	err := ignoreConflict(k.Create(ctx, &keys.CreateRequest{Name: person, Owner: person + "@example.com", Grants: []string{"admin:limits"}}))
	if err != nil {
		return err
	}

	key, err := k.Rotate(ctx, &keys.RotateRequest{Name: person}) // gets a secret even if an earlier Fill created the key
	if err != nil {
		return err
	}

	personClient, err := client.Dial(ctx, client.Config{Addrs: []string{s.Addr}, APIKey: key.Secret})
	if err != nil {
		return err
	}
	defer personClient.Close()

	if err := personClient.Approvals().Protect(ctx, "policy", "passwords"); err != nil {
		return err
	}
	if err := personClient.Limits().Assign(ctx, "passwords", "*"); !errors.Is(err, client.ErrApprovalRequired) {
		return err
	}
	return nil
}

// splitShard splits a shard so that the cluster's event history is not empty.
func (s *Shop) splitShard(ctx context.Context) error {
	return errorOf(core.NewClusterClient(s.Client.Conn()).SplitShard(ctx, &core.SplitShardRequest{Shard: 1}))
}
