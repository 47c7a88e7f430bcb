package notifications

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	maxTemplateBytes = 96 << 10
	maxLanguages     = 100
	maxVariants      = 10
	// maxDelaySeconds is the limit for digest windows, variant delays and escalation intervals, in seconds.
	maxDelaySeconds = 7 * 24 * 3600

	defaultCategory, defaultPriority, defaultEscalateSeconds = "general", 3, 60
	routeAll, routeFirst                                     = "all", "first"
)

func (s *service) putTemplate(ctx context.Context, t *pb.Template) (*pb.Template, error) {
	if message.HasUnknownFields(t.ProtoReflect()) {
		return nil, serve.Invalidf("the request has a field that this node does not know")
	}
	if err := checkTemplate(t); err != nil {
		return nil, err
	}
	if err := s.checkContentLevel(t); err != nil {
		return nil, err
	}
	if err := s.templates.Check(ctx, t); err != nil {
		return nil, err
	}
	if err := s.authorizeSenders(ctx, t); err != nil {
		return nil, err
	}

	if t.DigestKey != "" && !serve.AllHaveLevel(s.node, machine.DigestKeyLevel) {
		return nil, fmt.Errorf("%w: digest_key", fsm.ErrTooNew)
	}

	request := shards.Begin(ctx, s.node)

	t = withDefaults(t)
	if err := s.inheritVariantBuckets(ctx, t); err != nil {
		return nil, err
	}
	t.Version = versionOf(t)

	stored, err := shards.Next[pb.Template](ctx, request, machine.OpPutTemplate, &state.PutTemplate{Template: t})
	if err != nil {
		return nil, err
	}

	s.warnAboutTemplate(ctx, t)
	return stored, s.tickets.EnsureKey(ctx)
}

func checkTemplate(t *pb.Template) error {
	var c check.Fields
	c.AtMost("the template", t.SizeVT(), maxTemplateBytes, "bytes")
	c.Add(checkTemplateID(t.TemplateId))
	if t.Category != "" {
		c.Add(checkLabel("category", t.Category))
	}
	if len(t.Channels) == 0 {
		c.Failf("channels is required: use some of %s", serve.JoinWords(pb.Channels(), "and"))
	}

	checkChannels(&c, t.Channels)
	c.Between("priority", float64(t.Priority), 0, pb.Critical)
	c.Between("digest_seconds", t.DigestSeconds, 0, maxDelaySeconds)
	c.Between("escalate_seconds", t.EscalateSeconds, 0, maxDelaySeconds)

	c.Add(check.OneOf("route", cmp.Or(t.Route, routeAll), routeAll, routeFirst))
	if t.Priority == pb.Critical && t.DigestSeconds != 0 {
		c.Failf("priority 5 is sent at once, so it cannot have digest_seconds")
	}

	checkDigestKey(&c, t)
	checkContent(&c, "content", t.Content)
	c.AtMost("the template", countNamedFields(t), maxNamedFieldsPerTemplate, "data entries and headers")
	c.AtMost("variants", len(t.Variants), maxVariants, "entries")
	if c.Err == nil {
		checkVariants(&c, t.Variants)
	}
	return c.Err
}

func checkLabel(what, label string) error {
	if label == pb.Any {
		return serve.Invalidf("%s must not be *", what)
	}
	return check.Name(what, label, maxLabelBytes)
}

func checkVariants(c *check.Fields, variants []*pb.TemplateVariant) {
	const maxWeight = 1_000_000
	hasWeight := len(variants) == 0
	for i, v := range variants {
		path := fmt.Sprintf("variants[%d]", i)
		c.Add(checkLabel(path+".name", v.Name))
		if slices.ContainsFunc(variants[:i], func(other *pb.TemplateVariant) bool { return other.Name == v.Name }) {
			c.Failf("%s has the name of an earlier variant", path)
		}

		c.Between(path+".weight", float64(v.GetWeight()), 0, maxWeight)
		c.Between(path+".delay_seconds", v.DelaySeconds, 0, maxDelaySeconds)
		checkContent(c, path+".content", v.Content)
		hasWeight = hasWeight || v.Weight == nil || *v.Weight > 0
	}

	if !hasWeight {
		c.Failf("all variants have the weight 0: give one a weight")
	}
}

// withDefaults returns a copy of the template with its defaults filled in, and without the fields that the server sets.
func withDefaults(given *pb.Template) *pb.Template {
	t := proto.CloneOf(given)
	t.Category, t.Route = cmp.Or(t.Category, defaultCategory), cmp.Or(t.Route, routeAll)
	t.Priority, t.EscalateSeconds = cmp.Or(t.Priority, defaultPriority), cmp.Or(t.EscalateSeconds, defaultEscalateSeconds)

	for _, v := range t.Variants {
		v.Weight = cmp.Or(v.Weight, new(uint32(1)))
	}

	t.Version = ""
	t.VariantBuckets = 0
	return t
}

// inheritVariantBuckets gives t the hash buckets of the template that it replaces, so that users keep their variants.
func (s *service) inheritVariantBuckets(ctx context.Context, t *pb.Template) error {
	if len(t.Variants) == 0 || !serve.AllHaveLevel(s.node, machine.DigestKeyLevel) {
		return nil
	}

	current, err := shards.Do[pb.Template](ctx, s.node, machine.OpTemplate, &state.TemplateRef{Id: t.TemplateId})
	if serve.KindOf(err) == serve.NotFound {
		return nil
	}
	if err != nil {
		return err
	}

	if buckets := cmp.Or(uint64(current.VariantBuckets), machine.TotalWeight(planOf(current))); buckets != machine.TotalWeight(planOf(t)) {
		t.VariantBuckets = uint32(buckets)
	}
	return nil
}

// versionOf returns the version of a template whose Version is empty: a hash of its fields.
func versionOf(t *pb.Template) string {
	hash := sha256.Sum256(shards.Call(machine.OpPutTemplate, t).Body)
	return hex.EncodeToString(hash[:12])
}

// warnAboutTemplate adds response warnings for a template that is valid but probably will not work as intended.
func (s *service) warnAboutTemplate(ctx context.Context, t *pb.Template) {
	contents := contentsOf(t)
	for _, name := range t.Channels {
		kinds := []string{channel.KindFor(name)}
		if name == pb.Push {
			kinds = []string{channel.WebPush, channel.FCM, channel.APNs}
		}
		if name != pb.InApp && !slices.ContainsFunc(kinds, func(kind string) bool { return len(s.providers.OfKind(kind)) > 0 }) {
			serve.Warnf(ctx, "the channel %s has no provider, so its deliveries are skipped: add one of the kind %s", name, serve.JoinWords(kinds, "or"))
		}
		if slices.ContainsFunc(contents, func(c *pb.Content) bool { return !hasTextFor(c, name) }) {
			serve.Warnf(ctx, "html, sms and push each apply to only one channel, so messages on the channel %s would be empty: add a body", name)
		}
	}

	ignoresItems := func(c *pb.Content) bool {
		return !strings.Contains(c.Title+c.Body+c.Html+c.Sms+c.Push.GetTitle()+c.Push.GetBody(), "items")
	}
	if t.DigestSeconds != 0 && slices.ContainsFunc(contents, ignoresItems) {
		serve.Warnf(ctx, "a digest shows only its last notification unless its text uses .items, as in {{range .items}}")
	}
}

func planGetTemplate(req *pb.TemplateRequest, _ serve.RequestIdentity) (serve.Step, error) {
	identity := func(t *pb.Template) proto.Message { return t }
	return shards.Step(machine.OpTemplate, &state.TemplateRef{Id: req.TemplateId}, identity), checkTemplateID(req.TemplateId)
}

func planDeleteTemplate(req *pb.TemplateRequest, _ serve.RequestIdentity) (serve.Step, error) {
	return shards.Step(machine.OpDeleteTemplate, &state.TemplateRef{Id: req.TemplateId}, accepted[*state.Empty]), checkTemplateID(req.TemplateId)
}

func (s *service) listTemplates(ctx context.Context, req *pb.ListTemplatesRequest) (_ *pb.ListTemplatesResponse, err error) {
	if err := serve.CheckText("category", req.Category); err != nil {
		return nil, err
	}

	resp := &pb.ListTemplatesResponse{}
	query := fsm.Call{Type: pb.TypeID, Op: machine.OpTemplates}
	readable := tenant.From(ctx, serve.Read, Area)
	resp.NextPageToken, err = serve.List(ctx, s.node, query, req, readable.Patterns(), func(_ string, t *pb.Template) {
		if req.Category == "" || t.Category == req.Category {
			resp.Templates = append(resp.Templates, t)
		}
	})
	return resp, err
}
