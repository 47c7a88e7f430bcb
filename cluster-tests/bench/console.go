package main

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"html"
	"io"
	"maps"
	"net/http"
	"net/http/cookiejar"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	viewers           = 100
	consoleLinks      = 1000
	targetPageLatency = 50 * time.Millisecond
	// pageBudget limits the time spent measuring a slow page.
	pageBudget = 5 * time.Second
)

// measureConsole measures page latency on a large cluster, and the CPU cost of browsers that keep console pages open (viewers).
func (s *settings) measureConsole(ctx context.Context) error {
	h, err := startCluster(ctx, s.dir, s.nodes, s.shards, true)
	if err != nil {
		return err
	}
	defer h.close()

	if err := s.fillConsole(ctx, h); err != nil {
		return err
	}

	v, err := h.newViewer(ctx, h.config.APIKey)
	if err != nil {
		return err
	}

	time.Sleep(2 * s.duration) // wait for compactions to finish
	var b strings.Builder
	for _, measure := range []func(context.Context, *holdfastPeer, *viewer) (string, error){s.measurePages, measureSearch, measureFirstView, s.measureViewers} {
		text, err := measure(ctx, h, v)
		if err != nil {
			return err
		}
		fmt.Println(text)
		fmt.Fprintln(&b, text)
	}

	fmt.Fprintf(&b, "%s; %d nodes, %d shards, %d flags, %d sessions, %d links, %d queues with %d tasks, half of them in one queue.\n",
		s.origin, s.nodes, s.shards, s.flags, s.sessions, consoleLinks, s.queues, s.backlog)
	if s.out == "" {
		return nil
	}
	return writeSection(s.out, "console", b.String())
}

// fillConsole creates the flags, tasks, sessions, links and rate-limit counters that the console pages display.
func (s *settings) fillConsole(ctx context.Context, h *holdfastPeer) error {
	fmt.Printf("creating %d flags\n", s.flags)
	const batch = 2000
	for i := 0; i < s.flags; i += batch {
		if _, err := h.client.Flags().Set("default", nil).Apply(ctx, flagDocument(i, min(i+batch, s.flags)), nil); err != nil {
			return err
		}
	}

	fmt.Printf("creating %d tasks\n", s.backlog)
	perQueue := s.backlog / 2 / s.queues
	for i := range s.queues {
		n := perQueue
		if i == 0 {
			n = s.backlog - perQueue*(s.queues-1)
		}
		if err := h.queue(fmt.Sprintf("queue-%04d", i)).fill(ctx, n, time.Time{}); err != nil {
			return err
		}
	}

	fmt.Printf("creating %d sessions\n", s.sessions)

	// Use 8 × 256 goroutines, because batching is only efficient with many concurrent requests per shard.
	const parts = 8
	var g errgroup.Group
	for part := range parts {
		g.Go(func() error {
			return inParallel((s.sessions+parts-1-part)/parts, func(i int) error {
				_, err := h.login(ctx, fmt.Sprint("user-", i*parts+part))
				return err
			})
		})
	}

	if err := g.Wait(); err != nil {
		return err
	}

	return inParallel(consoleLinks, func(i int) error {
		_, err := h.client.Links().Create(ctx, fmt.Sprint("https://example.com/", i), nil)
		return errors.Join(err, h.check(ctx, 0, i))
	})
}

// measurePages returns a latency table with one row per console path. Requests cycle through the URLs found for that path.
func (s *settings) measurePages(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	pages, err := v.crawl(ctx, "./", "search?q=user-1", "queue?queue=queue-0000")
	if err != nil {
		return "", err
	}

	fmt.Printf("measuring %d pages\n", len(pages))
	var b strings.Builder
	fmt.Fprintf(&b, "| page | requests | incomplete | p50 | p99 |\n|%s\n", strings.Repeat(" --- |", 5))

	pagesOnTarget := 0
	for _, path := range slices.Sorted(maps.Keys(pages)) {
		var times []time.Duration
		incomplete := 0
		for begin := time.Now(); len(times) == 0 || (len(times) < s.views && time.Since(begin) < pageBudget); {
			page, err := v.get(ctx, pages[path][len(times)%len(pages[path])], false)
			if err != nil {
				return "", err
			}
			if times = append(times, page.latency); !page.complete {
				incomplete++
			}
		}

		slices.Sort(times)
		n := len(times)

		p99Latency := times[(n*99+99)/100-1]
		if p99Latency <= targetPageLatency && incomplete == 0 {
			pagesOnTarget++
		}
		fmt.Fprintf(&b, "| `%s` | %d | %d | %s | %s |\n", path, n, incomplete, formatLatency(times[n/2]), formatLatency(p99Latency))
	}

	fmt.Fprintf(&b, "\n%d of %d pages are always complete and meet the target of %v at p99.\n", pagesOnTarget, len(pages), targetPageLatency)
	return b.String(), nil
}

// measureSearch measures the worst-case latency of the first page of session search results: no session matches, so the call scans
// up to its limit.
func measureSearch(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	times := make([]time.Duration, 21)
	for i := range times {
		page, err := v.get(ctx, "session-search?ip_range=198.51.100.0/24", false)
		if err != nil {
			return "", err
		}
		if !page.complete {
			return "", errors.New("the first page of a session search is incomplete")
		}
		times[i] = page.latency
	}

	slices.Sort(times)
	return fmt.Sprintf("The first page of a session search without a match takes %s, and at most %s in %d requests. The target is 200ms.\n",
		formatLatency(times[len(times)/2]), formatLatency(times[len(times)-1]), len(times)), nil
}

// measureFirstView reports the number of requests and bytes needed to load the overview page with an empty cache.
func measureFirstView(ctx context.Context, _ *holdfastPeer, v *viewer) (string, error) {
	page, err := v.get(ctx, "./", false)
	if err != nil {
		return "", err
	}

	assets := urlsIn(page.body, assetTag)
	size := page.size
	for _, at := range assets {
		asset, err := v.get(ctx, at, false)
		if err != nil {
			return "", err
		}
		size += asset.size
	}

	return fmt.Sprintf("The first view takes %d requests and %.1f KB, before the event stream. The target is 3 requests and 60 KB.\n",
		1+len(assets), float64(size)/1000), nil
}

// measureViewers compares the nodes' CPU usage with and without browsers that watch live pages.
func (s *settings) measureViewers(ctx context.Context, h *holdfastPeer, v *viewer) (string, error) {
	page, err := v.get(ctx, "./", false)
	sections := urlsIn(sectionNav.Find(page.body), linkTag)
	if len(sections) == 0 {
		return "", errors.Join(errors.New("the overview has no navigation"), err)
	}

	time.Sleep(s.warmup)
	length := 2 * s.duration
	idle, err := cpuPercentages(h, length)
	if err != nil {
		return "", err
	}

	var watching sync.WaitGroup
	defer watching.Wait()

	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)

	var refreshes atomic.Int64
	for i := range viewers {
		key, err := h.client.Keys().Create(ctx, fmt.Sprint("viewer-", i), []string{"read"}, nil)
		if err != nil {
			return "", err
		}

		v, err := h.newViewer(ctx, key.Secret)
		if err != nil {
			return "", err
		}
		watching.Go(func() { stop(v.watch(ctx, sections[i%len(sections)], &refreshes)) })
	}

	time.Sleep(s.warmup)
	refreshes.Store(0)
	busy, err := cpuPercentages(h, length)
	return fmt.Sprintf("%d viewers of %d pages make %.0f refreshes per second. They add %.1f %% of a core to their node, which uses %.1f %% without them; "+
		"the target is 5 %%. All nodes together go from %.1f %% to %.1f %%.\n", viewers, len(sections), float64(refreshes.Load())/length.Seconds(),
		busy[0]-idle[0], idle[0], idle[1], busy[1]), errors.Join(err, context.Cause(ctx))
}

// cpuPercentages returns the CPU usage of the first node and of all nodes, as percentages of one core.
func cpuPercentages(h *holdfastPeer, length time.Duration) (shares [2]float64, _ error) {
	var g errgroup.Group
	for i, part := range []*holdfastPeer{{nodes: h.nodes[:1]}, h} {
		g.Go(func() error {
			before, _, err := part.usage()
			if err != nil {
				return err
			}

			time.Sleep(length)
			after, _, err := part.usage()
			shares[i] = 100 * float64(after-before) / float64(length)
			return err
		})
	}

	err := g.Wait()
	return shares, err
}

var (
	linkTag    = regexp.MustCompile(`<a [^>]*?href="([^"#:]+)["#]`)
	assetTag   = regexp.MustCompile(`<(?:link|script|img) [^>]*?(?:href|src)="([^":]+)"`)
	sectionNav = regexp.MustCompile(`(?s)<nav aria-label="Sections">.*?</nav>`)
	liveTag    = regexp.MustCompile(`data-live="(\w+)" data-version="\d+" data-pause="(\d+)"`)
)

// viewer simulates a browser. It has its own connections and login.
type viewer struct {
	client *http.Client
	base   string
}

// newViewer logs in to the console of the first node of a secured cluster.
func (p *holdfastPeer) newViewer(ctx context.Context, key string) (*viewer, error) {
	ca, err := os.ReadFile(p.config.TLSFiles.CA)
	if err != nil {
		return nil, err
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	jar, _ := cookiejar.New(nil) // never fails
	transport := &http.Transport{ForceAttemptHTTP2: true, TLSClientConfig: &tls.Config{RootCAs: roots, MinVersion: tls.VersionTLS13}}
	v := &viewer{&http.Client{Jar: jar, Transport: transport}, "https://" + p.http[0] + "/console/"}
	resp, err := v.send(ctx, http.MethodPost, "login", url.Values{"key": {key}, "next": {"search"}}, false)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	if resp.StatusCode != http.StatusOK {
		return nil, fmt.Errorf("log in: %s", resp.Status)
	}
	return v, nil
}

func (v *viewer) send(ctx context.Context, method, pageURL string, form url.Values, live bool) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, method, v.base+strings.TrimPrefix(pageURL, "./"), strings.NewReader(form.Encode()))
	if err != nil {
		return nil, err
	}

	req.Header.Set("Accept-Encoding", "gzip")
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	if live {
		req.Header.Set("Holdfast-Live", "1")
	}
	return v.client.Do(req)
}

// pageResponse is a response from the console.
type pageResponse struct {
	body     []byte
	size     int // bytes received, before decompression
	latency  time.Duration
	isPage   bool // the response is HTML
	complete bool // the status is 200 and the page reports no missing data
}

// get loads a page. If live is set, the request is marked as a live refresh, which the node may serve from its cache.
func (v *viewer) get(ctx context.Context, pageURL string, live bool) (s pageResponse, _ error) {
	begin := time.Now()
	resp, err := v.send(ctx, http.MethodGet, pageURL, nil, live)
	if err != nil {
		return s, err
	}
	defer resp.Body.Close()

	s.body, err = io.ReadAll(resp.Body)
	s.latency = time.Since(begin)
	s.size = len(s.body)

	if err == nil && resp.Header.Get("Content-Encoding") == "gzip" {
		var z *gzip.Reader
		if z, err = gzip.NewReader(bytes.NewReader(s.body)); err == nil {
			s.body, err = io.ReadAll(z)
		}
	}

	s.isPage = strings.HasPrefix(resp.Header.Get("Content-Type"), "text/html")
	s.complete = resp.StatusCode == http.StatusOK && bytes.Contains(s.body, []byte(`<div id="problems"></div>`))
	return s, err
}

func urlsIn(text []byte, tag *regexp.Regexp) (urls []string) {
	for _, m := range tag.FindAllSubmatch(text, -1) {
		urls = append(urls, html.UnescapeString(string(m[1])))
	}
	return urls
}

// crawl follows links, starting at todo. It returns the URLs of the pages it found, grouped by path. Of URLs that differ only in the
// values of their query parameters, it visits only the first.
func (v *viewer) crawl(ctx context.Context, todo ...string) (map[string][]string, error) {
	pages := map[string][]string{}
	seen := map[string]bool{}
	for ; len(todo) > 0; todo = todo[1:] {
		u, err := url.Parse(todo[0])
		if err != nil {
			return nil, err
		}

		shape := fmt.Sprint(u.Path, slices.Sorted(maps.Keys(u.Query())))
		if seen[shape] {
			continue
		}

		seen[shape] = true
		s, err := v.get(ctx, todo[0], false)
		if err != nil {
			return nil, err
		}
		if s.isPage {
			pages[u.Path], todo = append(pages[u.Path], todo[0]), append(todo, urlsIn(s.body, linkTag)...)
		}
	}

	return pages, nil
}

// watch refreshes a page the way console.js does, until ctx is done or a request fails.
func (v *viewer) watch(ctx context.Context, pageURL string, refreshes *atomic.Int64) error {
	page, err := v.get(ctx, pageURL, true)
	if err != nil {
		return err
	}

	stream, err := v.send(ctx, http.MethodGet, "live", nil, true)
	if err != nil {
		return err
	}
	defer stream.Body.Close()

	var version int64
	loaded := time.Now()
	lines := bufio.NewScanner(stream.Body)
	for lines.Scan() {
		var event map[string]int64
		live := liveTag.FindSubmatch(page.body)
		if live == nil || json.Unmarshal(bytes.TrimPrefix(lines.Bytes(), []byte("data: ")), &event) != nil {
			continue
		}

		pause, _ := time.ParseDuration(string(live[2]) + "ms") // the pattern allows only digits
		if next, age := event[string(live[1])], time.Since(loaded); age >= pause && (next != version || age > 30*time.Second) {
			if page, err = v.get(ctx, pageURL, true); err != nil {
				return err
			}
			version, loaded = next, time.Now()
			refreshes.Add(1)
		}
	}

	return errors.Join(fmt.Errorf("the event stream has ended: %s", stream.Status), lines.Err())
}
