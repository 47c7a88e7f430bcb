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
	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/client/admin/approvals"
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
		ignoreConflict(l.CreatePolicy(ctx, "customers", limits.PolicyConfig{Limit: 30, Window: time.Minute, Description: "Requests of one customer"})),
		ignoreConflict(l.CreatePolicy(ctx, "passwords", limits.PolicyConfig{
			Algorithm: limits.SlidingLog, Limit: 5, Window: 5 * time.Minute, Scope: limits.ScopeIP, Description: "Attempts from one address",
		})),
		l.Assign(ctx, "customers", []string{limits.Everyone}, nil),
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
	err := ignoreConflict(l.CreateDomain(ctx, &linkspb.DomainRequest{Name: "go.shop.example"}))
	for _, p := range products() {
		opts := &links.CreateOptions{Alias: p.slug(), UserID: "marketing", Tags: []string{p.category}}
		err = cmp.Or(err, ignoreConflict(l.Create(ctx, "https://shop.example/"+p.category+"/"+p.slug(), opts)))
	}
	return err
}

func (s *Shop) fillFlags(ctx context.Context) error {
	f := s.Client.Flags().Set("default", nil)
	checkout := flags.Boolean(false)
	checkout.Targeting = []byte(`{"fractional": [["on", 50], ["off", 50]]}`)

	err := errorOf(f.PutSegment(ctx, "testers", flags.SegmentConfig{Keys: []string{"ann", "bob"}}, nil))
	for key, cfg := range map[string]flags.Config{
		"new-checkout":  checkout,
		"free-shipping": flags.Boolean(true),
		"banner":        {Variants: map[string]any{"none": "", "sale": "Lamps: 20 % off"}, DefaultVariant: "sale"},
	} {
		err = cmp.Or(err, errorOf(f.Put(ctx, key, cfg, nil)))
	}
	return cmp.Or(err, ignoreConflict(f.StartExperiment(ctx, "new-checkout", "off", []string{"paid"}, nil)))
}

func (s *Shop) fillQueues(ctx context.Context) error {
	q := s.Client.Queues()
	return errors.Join(
		errorOf(q.ConfigureQueue(ctx, "orders", queues.QueueConfig{MaxAttempts: new(3), Retention: new(time.Hour), DeadRetention: new(time.Hour)})),
		errorOf(q.PutSchedule(ctx, "restock", queues.ScheduleConfig{Cron: "*/5 * * * *", Task: queues.NewTask{Queue: "chores"}}, nil)),
		errorOf(q.PutSchedule(ctx, "sales-report", queues.ScheduleConfig{Cron: "30 2 * * *", Zone: "Europe/Berlin", Task: queues.NewTask{Queue: "chores"}}, nil)),
		errorOf(q.Enqueue(ctx, "chores", "reminder", []byte(`{"to":"ann"}`), &queues.EnqueueOptions{Delay: 24 * time.Hour})),
		s.submitOrder(ctx, "order-1", "ann", products()[0], false),
		s.submitOrder(ctx, "order-2", "bob", products()[7], true),
	)
}

func (s *Shop) fillCounters(ctx context.Context) (err error) {
	for i, p := range products() {
		err = cmp.Or(err, errorOf(s.Client.Counters().Set(ctx, "stock/"+p.slug(), int64(200-10*i), nil)))
	}
	return err
}

func (s *Shop) fillCarts(ctx context.Context) (err error) {
	for _, user := range customers() {
		err = cmp.Or(err, s.saveCart(ctx, user, pickPopular(products())))
	}
	return cmp.Or(err, errorOf(s.Client.KV().Set(ctx, "opening-hours", []byte("Monday to Saturday, 9 to 18"), nil)))
}

func (s *Shop) fillNotifications(ctx context.Context) error {
	n := s.Client.Notifications()
	put := func(id, category, title, body string) error {
		return errorOf(n.PutTemplate(ctx, id, notifications.TemplateConfig{
			Category: category, Channels: []notifications.Channel{notifications.InApp},
			Content: []notifications.Content{{Language: "en", Title: title, Body: body}},
		}))
	}

	err := errors.Join(
		put("shipped", "orders", "Your {{.product}} is on its way", "It arrives in two days."),
		put("welcome", "account", "Welcome to the shop", "Shipping is free for your first order."),
		put("sale", "marketing", "Lamps: 20 % off", "Until Sunday."),
	)

	for _, user := range customers() {
		err = cmp.Or(err, errorOf(n.PutProfile(ctx, user, notifications.ProfileConfig{Email: user + "@example.com", Zone: "Europe/Berlin"})))
	}

	return cmp.Or(err,
		errorOf(n.Send(ctx, "welcome", customers(), nil)),
		errorOf(n.SendToAll(ctx, "sale", &notifications.SendOptions{Cron: "0 9 * * fri"})),
	)
}

func (s *Shop) fillFiles(ctx context.Context) error {
	f := s.Client.Files()
	err := errors.Join(
		errorOf(f.ConfigureSpace(ctx, "photos", files.SpaceConfig{ContentTypes: []string{"image/*"}, Steps: []string{"image"}}, nil)),
		errorOf(f.ConfigureSpace(ctx, "invoices", files.SpaceConfig{TTL: new(24 * time.Hour)}, nil)),
	)

	for i, p := range products()[:8] {
		photo := bytes.NewReader(stripedPNG(i))
		opts := &files.UploadOptions{Name: p.slug() + ".png", Owner: "marketing"}
		err = cmp.Or(err, errorOf(f.Space("photos").Upload(ctx, photo, photo.Size(), opts)))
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
	project := s.Client.Activity().Project(shopName)
	if _, err := s.Client.Activity().ConfigureProject(ctx, shopName, activity.ProjectConfig{}, nil); err != nil {
		return err
	}

	const visits, span = 6000, 14 * 24 * time.Hour
	var events []activity.Action
	for range visits {
		at := time.Now().Add(-time.Hour - min(rand.N(span), rand.N(2*span)))
		events = append(events, visitEvents(randomUser(), pickPopular(products()), at, funnelDepth())...)
	}
	return errors.Join(project.Track(ctx, events...), errorOf(project.Import(ctx, activity.FormatSegment, signUps(), nil)))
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
	m := s.Client.Metrics().Database("")
	return errors.Join(errorOf(m.Push(ctx, lines.String(), nil)), errorOf(m.PutRuleFile(ctx, shopName, metricRules)))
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
	if _, err := s.Client.Suggest().ConfigureIndex(ctx, shopName, suggest.IndexConfig{Language: "en"}, nil); err != nil {
		return err
	}

	var phrases []suggest.Phrase
	for i, p := range products() {
		phrases = append(phrases, suggest.Phrase{Text: p.title, Category: p.category, Weight: float64(1000 / (i + 1))})
	}

	index := s.Client.Suggest().Index(shopName)
	return errors.Join(
		errorOf(index.Put(ctx, phrases...)),
		errorOf(index.PutRule(ctx, "no-fakes", suggest.RuleConfig{Action: suggest.Ban, Words: []string{"counterfeit"}})),
		errorOf(index.PutRule(ctx, "lamp-sale", suggest.RuleConfig{Action: suggest.Pin, Prefix: "lam", Text: "Floor Lamp"})),
	)
}

// fillAccess creates API keys and discards their secrets.
func (s *Shop) fillAccess(ctx context.Context) error {
	k := s.Client.Keys()
	return errors.Join(
		ignoreConflict(k.Create(ctx, "storefront", []string{"write:sessions", "write:queues", "read:flags"},
			&keys.CreateOptions{Owner: "ann@example.com"})),
		ignoreConflict(k.Create(ctx, "dashboards", []string{"read:metrics", "read:activity:shop"}, &keys.CreateOptions{Owner: "bob@example.com"})),
	)
}

// fillApprovals creates a pending approval request, by protecting a policy and then trying to change it.
func (s *Shop) fillApprovals(ctx context.Context) error {
	const person = "carla"
	k := s.Client.Keys()
	err := ignoreConflict(k.Create(ctx, person, []string{"admin:limits"}, &keys.CreateOptions{Owner: person + "@example.com"}))
	if err != nil {
		return err
	}

	key, err := k.Rotate(ctx, person, nil) // gets a secret even if an earlier Fill created the key
	if err != nil {
		return err
	}

	personClient, err := client.Dial(ctx, client.Config{Addrs: []string{s.Addr}, APIKey: key.Secret})
	if err != nil {
		return err
	}
	defer personClient.Close()

	if err := personClient.Approvals().Protect(ctx, approvals.KindPolicy, "passwords"); err != nil {
		return err
	}
	if err := personClient.Limits().Assign(ctx, "passwords", []string{limits.Everyone}, nil); !errors.Is(err, client.ErrApprovalRequired) {
		return err
	}
	return nil
}

// splitShard splits a shard so that the cluster's event history is not empty.
func (s *Shop) splitShard(ctx context.Context) error {
	return errorOf(core.NewClusterClient(s.Client.Conn()).SplitShard(ctx, &core.SplitShardRequest{Shard: 1}))
}
