package notifications

import (
	"context"
	"iter"
	"time"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// TemplateConfig defines the content of a notification, and how it reaches its recipient. Channels and Content are required.
type TemplateConfig struct {
	// Category is what preferences refer to, such as "offers". The default is "general".
	Category string
	// Channels are tried in this order.
	Channels []Channel
	// Route is RouteAll by default.
	Route Route
	// Priority is from 1, the lowest, to 5. The default is 3. Priority 5 ignores quiet hours, and escalates until it is acknowledged.
	Priority uint32
	// Mandatory ignores preferences, quiet hours and frequency caps, as for a password reset.
	Mandatory bool
	// DigestWindow combines a user's notifications within this time into one message, with their variables in .items.
	DigestWindow time.Duration
	// DigestKey names a variable, such as "post_id" or "post.id". Only notifications with the same value share a digest, and a send
	// without the variable fails with client.ErrInvalid. It needs DigestWindow.
	DigestKey string
	// EscalateAfter is the time after which priority 5 tries the next channel. The default is a minute.
	EscalateAfter time.Duration
	// Content has one entry for each language. The first is the default.
	Content []Content
	// Variants are alternatives for A/B testing. A user keeps their variant for as long as the variants' shares stay the same.
	Variants []Variant
}

// Route says how many of a template's channels are used.
type Route string

// The routes.
const (
	RouteAll   Route = "all"   // every channel
	RouteFirst Route = "first" // stops at the first channel that succeeds
)

// Variant is one alternative of an A/B test.
type Variant struct {
	Name string
	// Weight is the variant's share of users, relative to the other weights. The default is 1.
	Weight *uint32
	// Content replaces that of the template, unless it is empty.
	Content []Content
	// Delay postpones the variant's notifications.
	Delay time.Duration
}

// Template is a stored template.
type Template struct {
	ID string
	TemplateConfig
	// Version is a hash of the template. A job keeps the version with which it was sent.
	Version string
}

func (c TemplateConfig) request(id string) *notificationspb.Template {
	req := &notificationspb.Template{
		TemplateId:      id,
		Category:        c.Category,
		Channels:        convertStrings[string](c.Channels),
		Route:           string(c.Route),
		Priority:        c.Priority,
		Mandatory:       c.Mandatory,
		DigestSeconds:   conn.FloatSeconds(c.DigestWindow),
		DigestKey:       c.DigestKey,
		EscalateSeconds: conn.FloatSeconds(c.EscalateAfter),
		Content:         contentMessages(c.Content),
	}

	for _, v := range c.Variants {
		req.Variants = append(req.Variants, &notificationspb.TemplateVariant{
			Name:         v.Name,
			Weight:       v.Weight,
			Content:      contentMessages(v.Content),
			DelaySeconds: conn.FloatSeconds(v.Delay),
		})
	}
	return req
}

func templateOf(t *notificationspb.Template) *Template {
	config := TemplateConfig{
		Category:      t.Category,
		Channels:      convertStrings[Channel](t.Channels),
		Route:         Route(t.Route),
		Priority:      t.Priority,
		Mandatory:     t.Mandatory,
		DigestWindow:  conn.Seconds(t.DigestSeconds),
		DigestKey:     t.DigestKey,
		EscalateAfter: conn.Seconds(t.EscalateSeconds),
		Content:       contentOf(t.Content),
	}

	for _, v := range t.Variants {
		config.Variants = append(config.Variants, Variant{
			Name:    v.Name,
			Weight:  v.Weight,
			Content: contentOf(v.Content),
			Delay:   conn.Seconds(v.DelaySeconds),
		})
	}
	return &Template{ID: t.TemplateId, TemplateConfig: config, Version: t.Version}
}

// PutTemplate creates or replaces a template, and returns it with the defaults filled in. If it cannot be rendered, the error is
// client.ErrInvalid.
func (s *Service) PutTemplate(ctx context.Context, id string, config TemplateConfig) (*Template, error) {
	t, err := s.api.PutTemplate(ctx, config.request(id))
	if err != nil {
		return nil, err
	}
	return templateOf(t), nil
}

// GetTemplate returns a template, or client.ErrNotFound.
func (s *Service) GetTemplate(ctx context.Context, id string) (*Template, error) {
	t, err := s.api.GetTemplate(ctx, &notificationspb.TemplateRequest{TemplateId: id})
	if err != nil {
		return nil, err
	}
	return templateOf(t), nil
}

// ListTemplatesOptions select the templates that match all given fields.
type ListTemplatesOptions struct {
	Category string
	// Prefix is the beginning of the id.
	Prefix string
}

// ListTemplates yields the templates that the client may read, ordered by id.
func (s *Service) ListTemplates(ctx context.Context, opts *ListTemplatesOptions) iter.Seq2[*Template, error] {
	o := valueOf(opts)
	templates := conn.Pages("", func(token string) ([]*notificationspb.Template, string, error) {
		resp, err := s.api.ListTemplates(ctx, &notificationspb.ListTemplatesRequest{Category: o.Category, Prefix: o.Prefix, PageToken: token})
		return resp.GetTemplates(), resp.GetNextPageToken(), err
	})
	return conn.Convert(templates, templateOf)
}

// DeleteTemplate deletes a template, so that new jobs cannot use it. Existing jobs are not affected. If the template does not exist,
// the error is client.ErrNotFound.
func (s *Service) DeleteTemplate(ctx context.Context, id string) error {
	_, err := s.api.DeleteTemplate(ctx, &notificationspb.TemplateRequest{TemplateId: id})
	return err
}

// GetTemplateStatsOptions are the options of [Service.GetTemplateStats].
type GetTemplateStatsOptions struct {
	// Period is how far to look back, in whole days. The default is 30 days, the maximum 366.
	Period time.Duration
}

// GetTemplateStats returns a [notificationspb.TemplateStats] with a template's daily delivery counts, and a comparison of its variants.
func (s *Service) GetTemplateStats(ctx context.Context, id string, opts *GetTemplateStatsOptions) (*notificationspb.TemplateStats, error) {
	days, err := conn.Whole("Period", valueOf(opts).Period, 24*time.Hour)
	if err != nil {
		return nil, err
	}
	return s.api.Stats(ctx, &notificationspb.TemplateStatsRequest{TemplateId: id, Days: days})
}
