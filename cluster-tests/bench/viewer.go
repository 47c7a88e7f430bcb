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
	"sync/atomic"
	"time"
)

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
