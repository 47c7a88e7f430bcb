package ofrep

import (
	"cmp"
	"fmt"
	"io"
	"net/http"
	"time"

	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	// heartbeat is the longest silence of an event stream. Proxies close connections that are idle for longer.
	heartbeat = 20 * time.Second
	// writeTimeout ends the streams of clients that do not read.
	writeTimeout = 10 * time.Second
)

func startEvents(w http.ResponseWriter) {
	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // for nginx
	_, _ = io.WriteString(w, "retry: 2000\n\n")
}

// serveEvents tells the client to fetch its flags again after each change. It also does so at the start, because the
// client may have missed a change, and with each heartbeat while flags depend on time.
func (h *Handler) serveEvents(w http.ResponseWriter, r *http.Request) {
	// The EventSource of browsers cannot send headers.
	id, ok := admit(w, r, cmp.Or(r.Header.Get(store.SelectorHeader), r.URL.Query().Get("selector")))
	if !ok {
		return
	}
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Time{}) // an error means that there are no deadlines
	startEvents(w)
	beats := time.NewTicker(heartbeat)
	defer beats.Stop()
	sent, beat := int64(-1), false
	for h.sets.Ready() { // without a copy, the stream ends and the client connects again
		set, changed := h.sets.Set(id)
		_ = control.SetWriteDeadline(time.Now().Add(heartbeat + writeTimeout))
		switch revision := int64(set.Revision()); {
		case revision != sent || (beat && set.DependsOnTime()):
			_, _ = fmt.Fprintf(w, "id: %d\nevent: message\ndata: {\"type\":\"refetchEvaluation\",\"etag\":\"%[1]d\"}\n\n", revision)
			sent = revision
		case beat:
			_, _ = io.WriteString(w, ": heartbeat\n\n")
		}
		if control.Flush() != nil {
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
