package ofrep

import (
	"cmp"
	"fmt"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/sse"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// serveEvents tells the client to fetch its flags again after each change. It also does so at the start, because the
// client may have missed a change, and with each heartbeat while flags depend on time.
func (h *Handler) serveEvents(w http.ResponseWriter, r *http.Request) {
	// The EventSource of browsers cannot send headers.
	id, ok := admit(w, r, cmp.Or(r.Header.Get(store.SelectorHeader), r.URL.Query().Get("selector")))
	if !ok {
		return
	}

	events := sse.Start(w)
	beats := time.NewTicker(sse.Heartbeat)
	defer beats.Stop()

	sent := int64(-1)
	beat := false
	for h.sets.Ready() { // without a copy, the stream ends and the client connects again
		set, changed := h.sets.Set(id)
		switch revision := int64(set.Revision()); {
		case revision != sent || (beat && set.DependsOnTime()):
			events.Send(uint64(revision), fmt.Sprintf(`{"type":"refetchEvaluation","etag":"%d"}`, revision))
			sent = revision
		case beat:
			events.Beat()
		}

		if events.Flush() != nil {
			return
		}

		select {
		case <-changed:
			beat = false
		case <-beats.C:
			beat = true
		case <-r.Context().Done():
			return
		}
	}
}
