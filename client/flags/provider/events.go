package provider

import (
	"context"
	"slices"
	"sync"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client/flags"
)

// emit sends events for the changes since lastStatus, until stop is called. Changes are coalesced while the reader
// of events is busy, so a slow reader never blocks the watch.
func emit(f *flags.Set, lastStatus flags.Status, events chan<- openfeature.Event) (stop func()) {
	pendingKeys := make(chan []string, 1)
	pendingKeys <- nil // the status may have changed already

	stopObserving := f.OnUpdate(func(u flags.Update) {
		var keys []string
		select {
		case keys = <-pendingKeys:
		default:
		}

		keys = append(keys, u.Flags...)
		slices.Sort(keys)
		pendingKeys <- slices.Compact(keys)
	})

	ctx, cancel := context.WithCancel(context.Background())
	var sender sync.WaitGroup
	sender.Go(func() {
		for {
			select {
			case keys := <-pendingKeys:
				status := f.Status(ctx)
				for _, e := range eventsOf(lastStatus, status, keys) {
					select {
					case events <- e:
					case <-ctx.Done():
					}
				}
				lastStatus = status
			case <-ctx.Done():
				return
			}
		}
	})

	return func() {
		stopObserving()
		cancel()
		sender.Wait()
	}
}

// eventsOf returns the OpenFeature events for a status transition from before to now. changed lists the keys of the changed flags.
func eventsOf(before, now flags.Status, changed []string) (events []openfeature.Event) {
	add := func(t openfeature.EventType, details openfeature.ProviderEventDetails) {
		details.EventMetadata = map[string]any{"revision": int64(now.Revision)}
		events = append(events, openfeature.Event{ProviderName: name, EventType: t, ProviderEventDetails: details})
	}

	if (now.Ready && !before.Ready) || (now.Err == nil && before.Err != nil) {
		add(openfeature.ProviderReady, openfeature.ProviderEventDetails{})
	}
	if len(changed) > 0 {
		add(openfeature.ProviderConfigChange, openfeature.ProviderEventDetails{FlagChanges: changed})
	}
	if now.Err != nil && (before.Err == nil || len(events) > 0) { // OpenFeature treats the events above as "ready", so repeat "stale"
		add(openfeature.ProviderStale, openfeature.ProviderEventDetails{Message: now.Err.Error()})
	}

	return events
}
