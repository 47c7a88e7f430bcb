package flagd

import (
	"context"
	"time"

	evaluationpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/evaluation/v2"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

// keepAliveInterval is the interval of keep-alive events, which prevent proxies from closing an idle stream.
const keepAliveInterval = 20 * time.Second

// Types of events.
const (
	eventReady     = "provider_ready"
	eventChange    = "configuration_change"
	eventKeepAlive = "keep_alive"
)

type event = evaluationpb.EventStreamResponse

// eventStream sends the keys of changed flags, so that providers evict them from their caches. Without a selector, it covers all
// flag sets that the client may read, because the Node.js provider sends its selector with evaluations but not with this call.
//
// Providers can miss changes while they reconnect, yet keep their cached values. A stream therefore begins with a change event
// without flags, which makes the Go provider clear its cache. For the other providers, the stream then replays the recent changes.
func (s *service) eventStream(st grpc.BidiStreamingServer[evaluationpb.EventStreamRequest, event]) error {
	if _, err := st.Recv(); err != nil {
		return err
	}

	includesSet, err := s.setFilter(st.Context())
	if err != nil {
		return err
	}

	ticker := time.NewTicker(keepAliveInterval)
	defer ticker.Stop()

	events := []*event{{Type: eventReady}, {Type: eventChange}}
	var cursor uint64
	for {
		entries, changed, err := s.journal.read(&cursor)
		if err != nil {
			return err
		}

		for _, e := range entries {
			if includesSet(e.id.String()) {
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
		case <-ticker.C:
			events = []*event{{Type: eventKeepAlive}}
		case <-s.closing:
			return errStopping
		case <-st.Context().Done():
			return st.Context().Err()
		}
	}
}

// setFilter returns a predicate that reports whether an event stream includes the changes of the named set.
func (s *service) setFilter(ctx context.Context) (func(name string) bool, error) {
	if selector := selectorOf(ctx); selector != "" {
		id, err := s.selectSet(ctx, selector)
		return func(name string) bool { return name == id.String() }, err
	}

	if !s.sets.Ready() {
		return nil, errNoCopy
	}
	return tenant.From(ctx, access.Read, access.Flags).Has, nil
}
