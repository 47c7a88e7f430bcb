package console

import (
	"fmt"
	"io"
	"net/http"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/audit"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	streamPath = "live"
	maxStreams = 1000
	// maxOwnStreams is the limit per principal, so that one principal cannot use up all streams.
	maxOwnStreams = 250
	// checkInterval is how often a stream checks the viewer's login.
	checkInterval = 250 * time.Millisecond
	writeTimeout  = 15 * time.Second

	maxCachedPages = 128
	maxCachedBytes = 256 << 10 // of a page
)

// streams counts the open streams.
type streams struct {
	mu  sync.Mutex
	all int
	own map[string]int // by principal
}

// add adjusts the principal's stream count by n and returns the new per-principal and total counts.
func (s *streams) add(principal string, n int) (own, all int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.own == nil {
		s.own = make(map[string]int)
	}

	s.all += n
	if s.own[principal] += n; s.own[principal] == 0 {
		delete(s.own, principal)
	}
	return s.own[principal], s.all
}

// IsStream implements serve.Console.
func (h *handler) IsStream(r *http.Request) bool {
	return r.Method == http.MethodGet && r.URL.Path == h.path+streamPath
}

// stream sends server-sent events with the current version of each topic, but no data. All streams send at the start of each
// second, so that the resulting page refreshes can share a cache entry.
func (h *handler) stream(w http.ResponseWriter, r *http.Request) {
	viewer := access.From(r.Context()).Name
	defer h.streams.add(viewer, -1)

	if own, all := h.streams.add(viewer, 1); own > maxOwnStreams || all > maxStreams {
		h.showError(w, r, serve.Errorf(serve.Overloaded, "a node serves %d viewers, and %d with the same credential: use another node", maxStreams, maxOwnStreams))
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // for nginx
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Time{}) // an error means that there is no deadline

	var sent int64
	for serve.CheckValid(r.Context()) == nil {
		now := time.Now()
		if now.Unix() != sent {
			sent = now.Unix()
			_ = control.SetWriteDeadline(now.Add(writeTimeout))
			_, err := fmt.Fprintf(w, "event: changed\ndata: {%q:%d,%q:%d}\n\n", page.Catalog, h.changes.Load(), page.Numbers, sent)
			if err != nil || control.Flush() != nil {
				return
			}
		}

		select {
		case <-time.After(now.Truncate(checkInterval).Add(checkInterval).Sub(now)):
		case <-r.Context().Done():
			return
		case <-h.env.Draining:
			return
		}
	}

	_, _ = io.WriteString(w, "event: ended\ndata: {\"ended\":true}\n\n")
}

// refresh renders a page for a background refresh. Only refreshes use the cache, so users always see their own changes.
func (h *handler) refresh(w http.ResponseWriter, r *http.Request, v *view) *response {
	r = r.WithContext(audit.WithRefresh(r.Context()))
	load := func() *response { return h.show(w, r, v, r.URL.Query(), outcome{}) }

	p := access.From(r.Context())
	if p == nil || serve.CheckValid(r.Context()) != nil {
		return load()
	}

	key := fmt.Sprintf("%d %q %q %q", h.changes.Load(), r.URL.RequestURI(), map[string][]string(originOf(r)), p.Grants)
	if !v.Shared {
		key += fmt.Sprintf(" %q %q", p.Name, p.Person)
	}

	e, first := h.cache.entry(key)
	if !first {
		if <-e.loaded; e.response != nil {
			return e.response
		}
		return load()
	}

	defer close(e.loaded)
	resp := load()
	if resp.reusable && len(resp.body) <= maxCachedBytes && r.Context().Err() == nil {
		e.response = resp
	}
	return resp
}

// cache holds the refresh responses of the current second. Concurrent identical refreshes share one load (singleflight).
type cache struct {
	mu      sync.Mutex
	second  int64
	entries map[string]*entry
}

type entry struct {
	loaded   chan struct{}
	response *response // nil if each viewer must load the page
}

// entry returns the entry for a key. If first is true, the caller must load it.
func (c *cache) entry(key string) (e *entry, first bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now := time.Now().Unix(); now != c.second {
		c.second = now
		c.entries = make(map[string]*entry)
	}

	if e = c.entries[key]; e != nil {
		return e, false
	}
	if e = (&entry{loaded: make(chan struct{})}); len(c.entries) < maxCachedPages {
		c.entries[key] = e
	}
	return e, true
}
