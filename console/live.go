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
	// maxStreamsPerPrincipal keeps one principal from using up all of a node's maxStreams event streams.
	maxStreamsPerPrincipal = 250
	// loginCheckInterval is how often a stream checks that the viewer's login is still valid.
	loginCheckInterval = 250 * time.Millisecond
	writeTimeout       = 15 * time.Second

	maxCachedPages = 128
	maxCachedBytes = 256 << 10 // per page
)

// streamCounts counts the open event streams.
type streamCounts struct {
	mu          sync.Mutex
	total       int
	byPrincipal map[string]int // keyed by principal name
}

// add adjusts the principal's stream count by n and returns the new per-principal and total counts.
func (s *streamCounts) add(principal string, n int) (ofPrincipal, total int) {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.byPrincipal == nil {
		s.byPrincipal = make(map[string]int)
	}

	s.total += n
	if s.byPrincipal[principal] += n; s.byPrincipal[principal] == 0 {
		delete(s.byPrincipal, principal)
	}
	return s.byPrincipal[principal], s.total
}

// IsStream implements serve.Console.
func (h *handler) IsStream(r *http.Request) bool {
	return r.Method == http.MethodGet && r.URL.Path == h.path+streamPath
}

// stream sends server-sent events with version numbers only: the catalog version and the current Unix second. All streams send at
// the start of each second, so that the resulting page refreshes can share a cache entry.
func (h *handler) stream(w http.ResponseWriter, r *http.Request) {
	viewer := access.From(r.Context()).Name
	defer h.streams.add(viewer, -1)

	if ofPrincipal, total := h.streams.add(viewer, 1); ofPrincipal > maxStreamsPerPrincipal || total > maxStreams {
		h.showError(w, r, serve.Errorf(serve.Overloaded, "a node serves %d viewers, and %d with the same credential: use another node", maxStreams, maxStreamsPerPrincipal))
		return
	}

	w.Header().Set("Content-Type", "text/event-stream")
	w.Header().Set("X-Accel-Buffering", "no") // for nginx
	control := http.NewResponseController(w)
	_ = control.SetReadDeadline(time.Time{}) // fails only if the connection does not support deadlines

	var lastSentUnix int64
	for serve.CheckCredential(r.Context()) == nil {
		now := time.Now()
		if now.Unix() != lastSentUnix {
			lastSentUnix = now.Unix()
			_ = control.SetWriteDeadline(now.Add(writeTimeout))
			_, err := fmt.Fprintf(w, "event: changed\ndata: {%q:%d,%q:%d}\n\n", page.Catalog, h.catalogVersion.Load(), page.EverySecond, lastSentUnix)
			if err != nil || control.Flush() != nil {
				return
			}
		}

		select {
		case <-time.After(now.Truncate(loginCheckInterval).Add(loginCheckInterval).Sub(now)):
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
	if p == nil || serve.CheckCredential(r.Context()) != nil {
		return load()
	}

	// The cache key includes everything that the response depends on, so that viewers never get a page that their grants do not allow.
	key := fmt.Sprintf("%d %q %q %q", h.catalogVersion.Load(), r.URL.RequestURI(), map[string][]string(originOf(r)), p.Grants)
	if !v.Shared {
		key += fmt.Sprintf(" %q %q", p.Name, p.Person)
	}

	e, isNew := h.cache.getOrCreate(key)
	if !isNew {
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

// refreshCache holds the refresh responses of the current second. Concurrent identical refreshes share one load (singleflight).
type refreshCache struct {
	mu         sync.Mutex
	unixSecond int64
	entries    map[string]*cacheEntry
}

// cacheEntry is the result of one page load, which may still be in progress.
type cacheEntry struct {
	loaded   chan struct{} // closed when the load has finished
	response *response     // nil if the response cannot be shared
}

// getOrCreate returns the entry for a key. If isNew is true, the caller must load the page and then close e.loaded.
func (c *refreshCache) getOrCreate(key string) (e *cacheEntry, isNew bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if now := time.Now().Unix(); now != c.unixSecond {
		c.unixSecond = now
		c.entries = make(map[string]*cacheEntry)
	}

	if e = c.entries[key]; e != nil {
		return e, false
	}
	if e = (&cacheEntry{loaded: make(chan struct{})}); len(c.entries) < maxCachedPages {
		c.entries[key] = e
	}
	return e, true
}
