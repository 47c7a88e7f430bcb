// Package provider is the OpenFeature provider for Holdfast, for code that reads feature flags through OpenFeature's vendor-neutral API.
//
//	err := openfeature.SetProviderAndWait(provider.New(c.Flags().Set("shop", nil)))
//	on := openfeature.NewDefaultClient().Boolean(ctx, "new-checkout", false, openfeature.NewEvaluationContext("ann", nil))
//
// The provider evaluates flags in the caller's process, with the guarantees of the [flags.Set] that it wraps. Use that set to create and
// change flags. [Provider.Track] records the events of experiments.
package provider

import (
	"context"
	"errors"
	"log/slog"
	"sync"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const name = "Holdfast"

// Provider implements openfeature.FeatureProvider. It emits PROVIDER_CONFIGURATION_CHANGED with the affected flags,
// PROVIDER_STALE when no node has current rules, and PROVIDER_READY when one has them again.
type Provider struct {
	flags  *flags.Set
	events chan openfeature.Event

	mu   sync.Mutex
	stop func() // stops emitting events; nil unless the provider is initialized
}

// New returns a provider for a flag set.
func New(f *flags.Set) *Provider { return &Provider{flags: f, events: make(chan openfeature.Event)} }

// Metadata implements openfeature.FeatureProvider.
func (p *Provider) Metadata() openfeature.Metadata { return openfeature.Metadata{Name: name} }

// Hooks implements openfeature.FeatureProvider.
func (p *Provider) Hooks() []openfeature.Hook { return nil }

// EventChannel implements openfeature.EventHandler.
func (p *Provider) EventChannel() <-chan openfeature.Event { return p.events }

// Init waits for the first rules (see flags.SetOptions.StartWait). If Init fails, the provider still becomes ready when they arrive.
func (p *Provider) Init(openfeature.EvaluationContext) error {
	status := p.flags.Status(context.Background())
	p.mu.Lock()
	defer p.mu.Unlock()

	if p.stop == nil {
		p.stop = emit(p.flags, status, p.events)
	}
	if !status.Ready {
		return status.Err
	}
	return nil
}

// Shutdown stops emitting events. It does not close the client.
func (p *Provider) Shutdown() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.stop != nil {
		p.stop()
		p.stop = nil
	}
}

// BooleanEvaluation implements openfeature.FeatureProvider.
func (p *Provider) BooleanEvaluation(ctx context.Context, key string, fallback bool, evalCtx openfeature.FlattenedContext) openfeature.BoolResolutionDetail {
	return resolution(p.flags.BoolDetails(ctx, key, fallback, flags.Context(evalCtx)))
}

// StringEvaluation implements openfeature.FeatureProvider.
func (p *Provider) StringEvaluation(ctx context.Context, key string, fallback string, evalCtx openfeature.FlattenedContext) openfeature.StringResolutionDetail {
	return resolution(p.flags.StringDetails(ctx, key, fallback, flags.Context(evalCtx)))
}

// IntEvaluation implements openfeature.FeatureProvider.
func (p *Provider) IntEvaluation(ctx context.Context, key string, fallback int64, evalCtx openfeature.FlattenedContext) openfeature.IntResolutionDetail {
	return resolution(p.flags.IntDetails(ctx, key, fallback, flags.Context(evalCtx)))
}

// FloatEvaluation implements openfeature.FeatureProvider.
func (p *Provider) FloatEvaluation(ctx context.Context, key string, fallback float64, evalCtx openfeature.FlattenedContext) openfeature.FloatResolutionDetail {
	return resolution(p.flags.FloatDetails(ctx, key, fallback, flags.Context(evalCtx)))
}

// ObjectEvaluation implements openfeature.FeatureProvider.
func (p *Provider) ObjectEvaluation(ctx context.Context, key string, fallback any, evalCtx openfeature.FlattenedContext) openfeature.InterfaceResolutionDetail {
	return resolution(flags.ObjectDetails(ctx, p.flags, key, fallback, flags.Context(evalCtx)))
}

// Track implements openfeature.Tracker. It records an experiment event for the targeting key. The "flag" attribute of details selects
// the flag whose experiment is used. The event "exposure" also requires the attribute "variant". Any other event is a conversion for
// the metric of the same name. Events for a flag without an experiment are ignored.
//
// Track waits for the cluster, so that a conversion cannot overtake its exposure. It logs errors. To handle them, use
// Expose and Convert of flags.Set.
func (p *Provider) Track(ctx context.Context, event string, evalCtx openfeature.EvaluationContext, details openfeature.TrackingEventDetails) {
	key, _ := details.Attribute("flag").(string)
	if key == "" {
		return
	}

	var err error
	if event == "exposure" {
		variant, _ := details.Attribute("variant").(string)
		_, err = p.flags.Expose(ctx, key, evalCtx.TargetingKey(), variant)
	} else {
		_, err = p.flags.Convert(ctx, key, evalCtx.TargetingKey(), event)
	}

	if err != nil && !errors.Is(err, conn.ErrNotFound) {
		slog.WarnContext(ctx, "holdfast: cannot record an event of an experiment", "err", err)
	}
}

// resolution converts an evaluation result to its OpenFeature form.
func resolution[T any](d flags.Details[T]) (r openfeature.GenericResolutionDetail[T]) {
	r.Value = d.Value
	r.Variant = d.Variant
	r.Reason = openfeature.Reason(d.Reason)
	r.FlagMetadata = d.Metadata

	switch d.ErrorCode {
	case "":
	case flags.CodeNotReady:
		r.ResolutionError = openfeature.NewProviderNotReadyResolutionError(d.ErrorDetails)
	case flags.CodeNotFound:
		r.ResolutionError = openfeature.NewFlagNotFoundResolutionError(d.ErrorDetails)
	case flags.CodeTypeMismatch:
		r.ResolutionError = openfeature.NewTypeMismatchResolutionError(d.ErrorDetails)
	case flags.CodeInvalidContext:
		r.ResolutionError = openfeature.NewInvalidContextResolutionError(d.ErrorDetails)
	case flags.CodeParseError:
		r.ResolutionError = openfeature.NewParseErrorResolutionError(d.ErrorDetails)
	default:
		r.ResolutionError = openfeature.NewGeneralResolutionError(d.ErrorDetails)
	}

	return r
}
