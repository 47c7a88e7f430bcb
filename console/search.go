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
	maxHits        = 10 // of a section
)

func (h *handler) searchSection() page.Section {
	return page.Section{Views: []page.View{{Path: "search", Title: "Search", Template: "layout-search", Load: h.search}}}
}

// search finds pages by their titles, and asks all sections that the viewer may read.
func (h *handler) search(r *page.Request) (any, error) {
	text := r.Get("q")
	if len(text) > maxSearchBytes {
		return nil, page.Invalidf("the text has %d bytes, the maximum is %d", len(text), maxSearchBytes)
	}

	var pages []page.Hit
	found := make([][]page.Hit, len(h.sections))
	for i, s := range h.sections {
		if !s.listedFor(r.Principal) {
			continue
		}
		if pages = append(pages, s.pages(text)...); s.Search == nil || text == "" {
			continue
		}

		r.Go(s.Title, func(ctx context.Context) error {
			own := &page.Request{HTTP: r.HTTP.WithContext(ctx), Conn: r.Conn, Principal: r.Principal, Now: r.Now, Types: r.Types, Values: r.Values}
			hits, err := s.Search(own, text)
			found[i] = hits[:min(len(hits), maxHits)]

			for _, part := range own.Missing() {
				r.Miss(s.Title, part)
			}

			switch statusOf(err) {
			case http.StatusBadRequest, http.StatusForbidden, http.StatusNotFound: // the text is not one of the viewer's names there
				return nil
			}
			return err
		})
	}

	err := r.Wait()
	var guesses []page.Hit
	for _, hit := range slices.Concat(found...) {
		if hit.Guess {
			guesses = append(guesses, hit)
		} else {
			pages = append(pages, hit)
		}
	}

	return append(pages, guesses...), err
}

// pages returns the section and its tabs if their titles contain a text.
func (s *section) pages(text string) (hits []page.Hit) {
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
