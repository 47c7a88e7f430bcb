package ofrep

import (
	"cmp"
	"fmt"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/sse"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// serveEvents serves a stream of server-sent events that tell the client to refetch its flags. It sends one at the start,
// because the client may have missed a change, one after each change, and one per heartbeat while any flag depends on time.
func (h *Handler) serveEvents(w http.ResponseWriter, r *http.Request) {
	// The selector may be in the query, because a browser's EventSource cannot send headers.
	id, ok := authorizeSet(w, r, cmp.Or(r.Header.Get(store.SelectorHeader), r.URL.Query().Get("selector")))
	if !ok {
		return
	}

	events := sse.Start(w)
	ticker := time.NewTicker(sse.HeartbeatInterval)
	defer ticker.Stop()

	sentRevision := int64(-1)
	heartbeatDue := false
	for h.sets.Ready() { // if the node has no copy of the flags, close the stream so that the client reconnects
		set, changed := h.sets.Set(id)
		switch revision := int64(set.Revision()); {
		case revision != sentRevision || (heartbeatDue && set.DependsOnTime()):
			events.Send(uint64(revision), fmt.Sprintf(`{"type":"refetchEvaluation","etag":"%d"}`, revision))
			sentRevision = revision
		case heartbeatDue:
			events.SendHeartbeat()
		}

		if events.Flush() != nil {
			return
		}

		select {
		case <-changed:
			heartbeatDue = false
		case <-ticker.C:
			heartbeatDue = true
		case <-r.Context().Done():
			return
		}
	}
}
