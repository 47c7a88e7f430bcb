package console

import (
	"context"
	"net/http"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/console/ui/page"
)

const (
	maxSearchBytes = 512
	maxHits        = 10 // per section
)

func (h *handler) searchSection() page.Section {
	return page.Section{Views: []page.View{{Path: "search", Title: "Search", Template: "layout-search", Load: h.search}}}
}

// search returns the pages whose titles match the query, followed by the hits of each section that the viewer may read. The
// sections are searched concurrently.
func (h *handler) search(r *page.Request) (any, error) {
	text := r.Get("q")
	if len(text) > maxSearchBytes {
		return nil, page.Invalidf("the text has %d bytes, the maximum is %d", len(text), maxSearchBytes)
	}

	var results []page.Hit
	hitsBySection := make([][]page.Hit, len(h.sections))
	for i, s := range h.sections {
		if !s.listedFor(r.Principal) {
			continue
		}
		if results = append(results, s.matchingPages(text)...); s.Search == nil || text == "" {
			continue
		}

		r.Go(s.Title, func(ctx context.Context) error {
			sectionReq := &page.Request{HTTP: r.HTTP.WithContext(ctx), Conn: r.Conn, Principal: r.Principal, Now: r.Now, Types: r.Types, Values: r.Values}
			hits, err := s.Search(sectionReq, text)
			hitsBySection[i] = hits[:min(len(hits), maxHits)]

			for _, part := range sectionReq.Missing() {
				r.AddMissing(s.Title, part)
			}

			switch statusOf(err) {
			case http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound: // treat these errors as "no hits"
				return nil
			}
			return err
		})
	}

	err := r.Wait()
	var guesses []page.Hit
	for _, hit := range slices.Concat(hitsBySection...) {
		if hit.Guess {
			guesses = append(guesses, hit)
		} else {
			results = append(results, hit)
		}
	}

	return append(results, guesses...), err
}

// matchingPages returns a hit for the section's first page and for each of its tabs whose title contains text, ignoring case.
func (s *section) matchingPages(text string) (hits []page.Hit) {
	for i, v := range s.Views {
		title := s.Title
		if i > 0 {
			title += " › " + v.Title
		}
		if (i == 0 || v.Tab) && strings.Contains(strings.ToLower(title), strings.ToLower(text)) {
			hits = append(hits, page.Hit{Kind: "Page", Title: title, URL: page.URL(v.Path)})
		}
	}
	return hits
}
