package console

import (
	"bytes"
	"cmp"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"testing"

	"golang.org/x/net/html"
)

// maxValues is the maximum number of values that the crawler tries for each query parameter of a view.
const maxValues = 10

// document is a page as the server sends it.
type document struct {
	url        string
	links      []string
	forms      []form          // only POST forms
	markup     map[string]bool // set of element kinds, by parent tag, tag, class and form action
	text       string
	incomplete bool // the page warns of missing parts
}

type form struct {
	action string
	values url.Values
}

func (d *document) path() string {
	path, _, _ := strings.Cut(d.url, "?")
	return path
}

func attribute(n *html.Node, name string) string {
	for _, a := range n.Attr {
		if a.Key == name {
			return a.Val
		}
	}
	return ""
}

func hasAttribute(n *html.Node, name string) bool {
	return slices.ContainsFunc(n.Attr, func(a html.Attribute) bool { return a.Key == name })
}

func textOf(n *html.Node) string {
	var b strings.Builder
	for part := range n.Descendants() {
		if part.Type == html.TextNode {
			b.WriteString(part.Data)
		}
	}
	return b.String()
}

// parse reads a page. It fails the test if stored text has become markup, or if a link would not work behind a proxy.
func parse(t *testing.T, at string, body []byte) *document {
	root, err := html.Parse(bytes.NewReader(body))
	check(t, err)

	d := &document{url: at, markup: map[string]bool{}}
	for n := range root.Descendants() {
		if n.Type != html.ElementNode {
			continue
		}
		if hasAttribute(n, "onerror") || hasAttribute(n, "style") {
			t.Errorf("%s has <%s %v>", at, n.Data, n.Attr)
		}

		action := cmp.Or(attribute(n, "action"), attribute(n, "formaction"))
		target := cmp.Or(attribute(n, "href"), attribute(n, "src"), action)
		if strings.HasPrefix(target, "/") || strings.HasPrefix(target, "..") {
			t.Errorf("%s refers to %s, want a URL relative to the console", at, target)
		}

		d.markup[strings.Join([]string{n.Parent.Data, n.Data, attribute(n, "class"), action}, " ")] = true
		switch {
		case n.Data == "main":
			d.text = textOf(n)
		case attribute(n.Parent, "id") == "problems":
			d.incomplete = d.incomplete || strings.Contains(attribute(n, "class"), "warn")
		case n.Data == "a" || n.Data == "img":
			d.links = append(d.links, target)
		case n.Data == "form" && attribute(n, "method") == "post":
			d.forms = append(d.forms, form{action, valuesOf(n)})
		case hasAttribute(n, "formaction"):
			d.forms = append(d.forms, form{action, d.forms[len(d.forms)-1].values})
		}
	}

	return d
}

// valuesOf returns what a form sends if the user changes nothing.
func valuesOf(form *html.Node) url.Values {
	values := url.Values{}
	for n := range form.Descendants() {
		value := attribute(n, "value")
		kind := attribute(n, "type")
		if !hasAttribute(n, "value") {
			value = textOf(n)
		}

		switch list := attribute(n.Parent, "name"); {
		case n.Data == "option" && list != "" && (hasAttribute(n, "selected") || !values.Has(list)):
			values.Set(list, value)
		case (kind == "checkbox" || kind == "radio") && !hasAttribute(n, "checked"):
		case n.Data == "input" || n.Data == "textarea" || (n.Data == "button" && hasAttribute(n, "name") && !hasAttribute(n, "disabled") && !values.Has(attribute(n, "name"))):
			values.Add(attribute(n, "name"), value)
		}
	}

	return values
}

// crawl follows the console's links from the given pages. It returns the HTML pages, and the set of all paths requested.
func (c *cluster) crawl(t *testing.T, todo ...string) (pages []*document, paths map[string]bool) {
	paths = map[string]bool{}
	tried := map[string][]string{} // values by path and parameter
	for ; len(todo) > 0; todo = todo[1:] {
		at, _, _ := strings.Cut(strings.TrimPrefix(todo[0], "./"), "#")
		u, err := url.Parse(at)
		check(t, err)
		if u.IsAbs() {
			continue
		}

		isNew := !paths[u.Path]
		paths[u.Path] = true

		for name, values := range u.Query() {
			if key := u.Path + "?" + name; len(tried[key]) < maxValues && !slices.Contains(tried[key], values[0]) {
				tried[key], isNew = append(tried[key], values[0]), true
			}
		}

		if !isNew {
			continue
		}

		switch r, d := c.fetch(t, at); {
		case r.status == http.StatusSeeOther:
			todo = append(todo, r.header.Get("Location"))
		case r.status != http.StatusOK:
			t.Errorf("a link leads to %s, which has status %d: %.300s", at, r.status, d.text)
		case d.text != "":
			pages, todo = append(pages, d), append(todo, d.links...)
		}
	}

	return pages, paths
}

// fetch gets a complete page without a browser. If the response is not HTML, the document is empty.
func (c *cluster) fetch(t *testing.T, at string) (r reply, d *document) {
	eventually(t, "get "+at, func() (err error) {
		d = &document{}
		if r, err = c.send("GET", "/console/"+at, ""); strings.HasPrefix(r.header.Get("Content-Type"), "text/html") {
			d = parse(t, at, r.body)
		}
		return errors.Join(err, expect(!isTransient(r.status) && !d.incomplete, "status %d: %.500s", r.status, d.text))
	})
	return r, d
}

// examples picks up to n pages of each view, greedily, so that they cover as many kinds of elements as possible.
func examples(pages []*document, n int) (chosen []*document) {
	views := map[string][]*document{}
	for _, d := range pages {
		views[d.path()] = append(views[d.path()], d)
	}

	for _, path := range slices.Sorted(maps.Keys(views)) {
		seen := map[string]bool{}
		gain := func(d *document) (kinds int) {
			for kind := range d.markup {
				if !seen[kind] {
					kinds++
				}
			}
			return kinds
		}

		for range n {
			if best := slices.MaxFunc(views[path], func(a, b *document) int { return gain(a) - gain(b) }); gain(best) > 0 {
				chosen = append(chosen, best)
				maps.Copy(seen, best.markup)
			}
		}
	}

	return chosen
}
