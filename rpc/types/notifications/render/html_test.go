package render

import (
	"context"
	"encoding/json"
	"strings"
	"testing"

	"golang.org/x/net/html"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

// renderHTML validates an HTML source as a new template, and renders it with the variable x.
func renderHTML(source string, x any) (string, error) {
	scheduler := NewScheduler()
	template := &pb.Template{Content: []*pb.Content{{Html: source}}}
	if err := scheduler.Validate(context.Background(), template); err != nil {
		return "", err
	}

	compiled, _ := scheduler.Compile(template)
	variables, _ := json.Marshal(map[string]any{"x": x})
	out, err := compiled.Render(context.Background(), Input{Channel: pb.Email, Variables: [][]byte{variables}})
	return out.HTML, err
}

var markupWithComments = []string{
	`<!--[if mso]><table width="600"><tr><td><![endif]--><p>{{.x}}</p><!--[if mso]></td></tr></table><![endif]-->`,
	`<!--[if !mso]><!--><p>{{.x}}</p><!--<![endif]-->`,
	`<!--[if !mso]><!-- --><p>{{.x}}</p><!--<![endif]-->`,
	`<![if !mso]><p>{{.x}}</p><![endif]>`,
	`<!--[if gte mso 9]><v:roundrect href="https://example.com/{{.x}}"><w:anchorlock/><center>{{.x}}</center></v:roundrect><![endif]-->`,
	`<!--[if mso]><style><!-- td { color: {{.x}} } </style><![if !vml]>{{.x}}<![endif]><![endif]-->`,
	`<!--[if mso]><td width={{.x}}><![endif]-->`,
	`<noscript><!--[if mso]>{{.x}}<![endif]--></noscript>`,
	`<?xml version="1.0"?><!DOCTYPE html><!-- it's <a href=" --><!--><p title="<!-- {{.x}}">1 < 2 {{.x}}</p>`,
	`<!--{{.x}}> --><!-- --{{.x}}> --><!-- {{.x}} --!>`,
	`<style>/* it's the base */ <!-- p { color: {{.x}} } --></style>`,
}

func TestMarkupArrivesAsWritten(t *testing.T) {
	for _, source := range markupWithComments {
		want := strings.ReplaceAll(source, "{{.x}}", "red")
		if got, err := renderHTML(source, "red"); got != want || err != nil {
			t.Errorf("got %q and %v, want %q", got, err, want)
		}
	}
}

func TestVariablesAreEscapedForTheirContext(t *testing.T) {
	for _, c := range []struct {
		source string
		x      any
		want   string
	}{
		{`<!--[if mso]>{{.x}}<![endif]-->`, `<![endif]--><b>`, `<!--[if mso]>&lt;![endif]--&gt;&lt;b&gt;<![endif]-->`},
		{`<!--[if mso]><v:rect href="{{.x}}"><![endif]-->`, `https://a/?b&c"`, `<!--[if mso]><v:rect href="https://a/?b&amp;c%22"><![endif]-->`},
		{`<!--[if mso]>{{range .x}}<td>{{.}}</td>{{end}}<![endif]-->`, []string{"&", "b"}, `<!--[if mso]><td>&amp;</td><td>b</td><![endif]-->`},
		{`{{define "a"}}<!--[if mso]>{{.}}<![endif]-->{{end}}{{template "a" .x}}`, "<", `<!--[if mso]>&lt;<![endif]-->`},
		{`<{{.x}}>`, "script", `&lt;script>`},
		{`<!{{.x}}`, "--", `&lt;!--`},
		{`<a href="{{.x}}">`, "tel:030123", `<a href="tel:030123">`},
		{`<a href="shop://{{.x}}">`, "a b", `<a href="shop://a%20b">`},
		{`<a href={{unsubscribe}}>{{.x | html}}`, "<", `<a href=#>&lt;`},
		{`<script type="application/ld+json">{{.x}}</script>`, map[string]int{"a": 1}, `<script type="application/ld+json">{"a":1}</script>`},
		{`<p>{{.x}}</p>`, "ZgotmplZ", `<p>ZgotmplZ</p>`},
	} {
		if got, err := renderHTML(c.source, c.x); got != c.want || err != nil {
			t.Errorf("%s: got %q and %v, want %q", c.source, got, err, c.want)
		}
	}
}

func TestUnsafeValuesFailTheRendering(t *testing.T) {
	for _, c := range []struct {
		source string
		x      any
		want   error
	}{
		{`<a href="{{.x}}">`, "javascript:alert(1)", errUnsafeURL},
		{`<a href="{{.x}}">`, " JaVa\tScript:alert(1)", errUnsafeURL},
		{`<a href="{{.x}}">`, "data:text/html,x", errUnsafeURL},
		{`<!--[if mso]><v:roundrect href="{{.x}}"><![endif]-->`, "javascript:alert(1)", errUnsafeURL},
		{`<![if !mso]><a href="{{.x}}"><![endif]>`, "file://host/share", errUnsafeURL},
		{`<img srcset="{{.x}}">`, "a.png 1x, javascript:x 2x", errFiltered},
		{`<p style="color: {{.x}}">`, "expression(1)", errFiltered},
		{`<p style="color: {{.x | html}}">`, "red;x:y", errFiltered},
		{`<p {{.x}}="a">`, "onclick", errFiltered},
		{`<td width={{.x}}>`, "", errFiltered},
		{`<!--[if mso]><td width={{.x}}><![endif]-->`, "--", errClosesComment},
		{`<!-- --{{.x}}> -->`, "!", errClosesComment},
		{`<!--{{.x}}> -->`, "", errClosesComment},
		{`<p>{{index . "x"}}</p>`, nil, errNull},
	} {
		if got, err := renderHTML(c.source, c.x); err == nil || !strings.Contains(err.Error(), c.want.Error()) {
			t.Errorf("%s with %q: got %q and %v, want %q", c.source, c.x, got, err, c.want)
		}
	}
}

func TestCommentEndingInsideTagIsRejectedUnlessAlreadyStored(t *testing.T) {
	for _, source := range []string{`<!-- <a title="{{.x}} --><b>{{.x}}</b>`, `<!-- <a title="{{.x}} -->"><b>{{.x}}</b>`} {
		if _, err := renderHTML(source, "a"); err == nil || !strings.Contains(err.Error(), "must not end inside a tag") {
			t.Errorf("a new template %s: got %v, want it rejected", source, err)
		}

		stored, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{Html: source}}})
		if err != nil {
			t.Fatal(err)
		}
		out, err := stored.Render(t.Context(), Input{Channel: pb.Email, Variables: [][]byte{[]byte(`{"x": "<"}`)}})
		if !strings.HasSuffix(out.HTML, "<b>&lt;</b>") || err != nil {
			t.Errorf("a stored template %s: got %q and %v, want it rendered", source, out.HTML, err)
		}
	}
}

// structureOf returns the tags and comments of a document, without their content.
func structureOf(markup string) (structure string) {
	tokenizer := html.NewTokenizer(strings.NewReader(markup))
	for kind := tokenizer.Next(); kind != html.ErrorToken; kind = tokenizer.Next() {
		if kind != html.TextToken {
			name, _ := tokenizer.TagName()
			structure += kind.String() + " " + string(name) + "\n"
		}
	}
	return structure
}

func FuzzVariablesCannotChangeTagsOrComments(f *testing.F) {
	for _, x := range []string{"", "-", "--", "!", "--!", "-->", "--!>", "<!--", "<![endif]>", `"><b>`, "</style>"} {
		f.Add(x)
	}

	f.Fuzz(func(t *testing.T, x string) {
		for _, source := range markupWithComments {
			got, err := renderHTML(source, x)
			if err == nil && structureOf(got) != structureOf(strings.ReplaceAll(source, "{{.x}}", "a")) {
				t.Errorf("%q turns %s into %s", x, source, got)
			}
		}
	})
}
