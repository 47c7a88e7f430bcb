package flagd

import (
	"context"
	"time"

	evaluationpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/evaluation/v2"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

// keepAlive is the interval of events that keep proxies from closing a stream.
const keepAlive = 20 * time.Second

// Types of events.
const (
	eventReady     = "provider_ready"
	eventChange    = "configuration_change"
	eventKeepAlive = "keep_alive"
)

type event = evaluationpb.EventStreamResponse

// eventStream sends the keys of changed flags, so that providers evict them from their caches. Without a selector, it covers
// all sets that the client may read, because the Node.js provider sends its selector with evaluations but not with this call.
//
// Providers can miss changes while they reconnect, yet keep their cached values. A stream therefore begins with a change event
// without flags, which makes the Go provider clear its cache, and then replays the recent changes for the other providers.
func (s *service) eventStream(st grpc.BidiStreamingServer[evaluationpb.EventStreamRequest, event]) error {
	if _, err := st.Recv(); err != nil {
		return err
	}

	covers, err := s.covered(st.Context())
	if err != nil {
		return err
	}

	beats := time.NewTicker(keepAlive)
	defer beats.Stop()

	events := []*event{{Type: eventReady}, {Type: eventChange}}
	var next uint64
	for {
		entries, changed, err := s.journal.read(&next)
		if err != nil {
			return err
		}

		for _, e := range entries {
			if covers(e.id.String()) {
				events = append(events, e.event)
			}
		}

		for _, e := range events {
			if err := st.Send(e); err != nil {
				return err
			}
		}

		select {
		case <-changed:
			events = nil
		case <-beats.C:
			events = []*event{{Type: eventKeepAlive}}
		case <-s.closing:
			return errStopping
		case <-st.Context().Done():
			return st.Context().Err()
		}
	}
}

// covered returns a function that reports whether an event stream covers a set.
func (s *service) covered(ctx context.Context) (func(name string) bool, error) {
	if selector := selectorOf(ctx); selector != "" {
		id, err := s.selected(ctx, selector)
		return func(name string) bool { return name == id.String() }, err
	}

	if !s.sets.Ready() {
		return nil, errNoCopy
	}
	return tenant.From(ctx, access.Read, access.Flags).Has, nil
}
