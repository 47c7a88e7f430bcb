// Package flags is the console's section for feature flags. A set holds the flags and segments of one project and environment. An
// item is a flag or a segment.
package flags

import (
	"cmp"
	"context"
	"embed"
	"html/template"
	"math"
	"net/url"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const pageSize = 50

// Section returns the console section for feature flags.
func Section() page.Section {
	view := func(path string, live page.Topic, load func(*page.Request, itemRef) (any, error)) page.View {
		return page.View{Path: path, Title: "Flags", Template: path, Live: live, Shared: true, Load: withRef(load)}
	}

	return page.Section{
		Title: "Flags", Area: access.Flags, Templates: templates, Search: search,
		Funcs: template.FuncMap{"cause": cause, "abridge": abridge, "comparisons": func() []comparison { return comparisons }},
		Views: []page.View{
			view("flags", page.Catalog, listSets),
			view("flag-set", page.Catalog, listItems),
			view("flag-stale", "", listStale),
			view("flag-experiments", page.Catalog, listExperiments),
			view("flag-copies", page.EverySecond, listCopies),
			view("flag-test-all", page.Catalog, testAll),
			view("flag", page.Catalog, showItem),
			view("flag-edit", "", showEditor),
			view("flag-history", page.Catalog, showHistory),
			view("flag-usage", "", showUsage),
		},
		Actions: []page.Action{
			{Path: "flag-create", Do: withRef(create)},
			saveAction("flag-save", enteredDefinition),
			saveAction("flag-default", editFlag(setDefault)),
			saveAction("flag-state", editFlag(setState)),
			saveAction("flag-rule-add", editFlag(addRule)),
			saveAction("flag-rule-move", editFlag(moveRule)),
			saveAction("flag-rule-remove", editFlag(removeRule)),
			{Path: "flag-kill", Do: withRef(kill)},
			{Path: "flag-lift", Plan: withRef(planLift), Do: withRef(lift)},
			{Path: "flag-revert", Plan: withRef(planRevert), Do: withRef(revert)},
			{Path: "flag-delete", Plan: withRef(planRemove), Do: withRef(remove)},
			{Path: "flag-experiment-start", Do: withRef(startExperiment)},
			{Path: "flag-experiment-stop", Do: withRef(stopExperiment)},
		},
	}
}

// itemRef identifies the set, flag or segment that a request refers to.
type itemRef struct {
	Project, Env string
	Key          string // empty for a set
	Segment      bool   // the item is a segment, not a flag
}

// withRef adapts a handler that takes an itemRef, which it reads from the request's parameters.
func withRef[T any](f func(*page.Request, itemRef) (T, error)) func(*page.Request) (T, error) {
	return func(r *page.Request) (T, error) {
		return f(r, itemRef{cmp.Or(r.Get("project"), "default"), cmp.Or(r.Get("env"), "default"), r.Text("key"), r.Get("kind") == "segment"})
	}
}

// flagOrSegment chooses between two values: the last argument if p refers to a segment, and otherwise the one before it.
func flagOrSegment[T any](p itemRef, flag, segment T) T {
	if p.Segment {
		return segment
	}
	return flag
}

// Set returns the name of the flag set in the form that grants use: "project/env".
func (p itemRef) Set() string { return p.Project + "/" + p.Env }

// Kind returns eval.Flag or eval.Segment.
func (p itemRef) Kind() eval.Kind { return flagOrSegment(p, eval.Flag, eval.Segment) }

// URL returns the URL of the view at path for p. pairs are alternating names and values that add or replace parameters.
func (p itemRef) URL(path string, pairs ...any) string {
	return page.URL(path, append([]any{"project", p.Project, "env", p.Env, "key", p.Key, "kind", flagOrSegment(p, "", "segment")}, pairs...)...)
}

// Fields returns the parameters that identify p, plus pairs, as the hidden fields of a form.
func (p itemRef) Fields(pairs ...any) url.Values {
	_, query, _ := strings.Cut(p.URL("", pairs...), "?")
	values, _ := url.ParseQuery(query) // cannot fail: URL has just encoded the query
	return values
}

// Command returns a CLI command for p. options are alternating flag names and values; flags with empty values are omitted.
func (p itemRef) Command(verb string, options ...string) string {
	return p.commandWith(verb, nil, options...)
}

// commandWith returns a CLI command as Command does, with the positional arguments args after the key.
func (p itemRef) commandWith(verb string, args []string, options ...string) string {
	words := strings.Fields(flagOrSegment(p, "flag ", "flag segment ") + verb)
	named := []string{"--project", p.Project, "--env", p.Env}
	for pair := range slices.Chunk(options, 2) {
		if pair[1] != "" {
			named = append(named, "--"+pair[0], pair[1])
		}
	}

	if p.Key != "" {
		args = append([]string{p.Key}, args...)
	}
	if strings.HasPrefix(p.Key, "-") {
		return page.Command(slices.Concat(words, named, []string{"--"}, args)...)
	}
	return page.Command(slices.Concat(words, args, named)...)
}

// get returns the item at a revision; 0 means the newest.
func (p itemRef) get(ctx context.Context, r *page.Request, revision uint32) (*pb.Item, error) {
	c := pb.NewFlagsClient(r.Conn)
	return flagOrSegment(p, c.Get, c.GetSegment)(ctx, &pb.GetRequest{Project: p.Project, Env: p.Env, Key: p.Key, AtRevision: revision})
}

// loadIfFound fetches the newest revision of the item in the background, and stores it in *into if it exists.
func (p itemRef) loadIfFound(r *page.Request, into **item) {
	r.GoRequired(func(ctx context.Context) error {
		found, err := p.get(ctx, r, 0)
		if err == nil {
			*into = decode(found)
		}
		return ignoreNotFound(err)
	})
}

func (p itemRef) list(ctx context.Context, r *page.Request, req *pb.ListRequest) (*pb.ListResponse, error) {
	c := pb.NewFlagsClient(r.Conn)
	req.Project = p.Project
	req.Env = p.Env
	return flagOrSegment(p, c.List, c.ListSegments)(ctx, req)
}

// uint32Param parses a numeric parameter. It returns 0 if the parameter is empty.
func uint32Param(r *page.Request, name string) (uint32, error) {
	n, err := r.Uint(name)
	if n > math.MaxUint32 {
		return 0, page.Invalidf("%s is too large", name)
	}
	return uint32(n), err
}

// commaSeparated returns the entries of a list that a user typed.
func commaSeparated(text string) (list []string) {
	for word := range strings.SplitSeq(text, ",") {
		if word = strings.TrimSpace(word); word != "" {
			list = append(list, word)
		}
	}
	return list
}
