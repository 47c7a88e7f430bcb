// Package flags is the console's section for feature flags.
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

// Section returns the section.
func Section() page.Section {
	view := func(path string, live page.Topic, load func(*page.Request, place) (any, error)) page.View {
		return page.View{Path: path, Title: "Flags", Template: path, Live: live, Shared: true, Load: placed(load)}
	}

	return page.Section{
		Title: "Flags", Area: access.Flags, Templates: templates, Search: search,
		Funcs: template.FuncMap{"cause": cause, "abridge": abridge, "comparisons": func() []comparison { return comparisons }},
		Views: []page.View{
			view("flags", page.Catalog, listSets),
			view("flag-set", page.Catalog, listItems),
			view("flag-stale", "", listStale),
			view("flag-experiments", page.Catalog, listExperiments),
			view("flag-copies", page.Numbers, listCopies),
			view("flag-test-all", page.Catalog, testAll),
			view("flag", page.Catalog, showItem),
			view("flag-edit", "", showEditor),
			view("flag-history", page.Catalog, showHistory),
			view("flag-usage", "", showUsage),
		},
		Actions: []page.Action{
			{Path: "flag-create", Do: placed(create)},
			saving("flag-save", entered),
			saving("flag-default", editing(setDefault)),
			saving("flag-state", editing(setState)),
			saving("flag-rule-add", editing(addRule)),
			saving("flag-rule-move", editing(moveRule)),
			saving("flag-rule-remove", editing(removeRule)),
			{Path: "flag-kill", Do: placed(kill)},
			{Path: "flag-lift", Plan: placed(planLift), Do: placed(lift)},
			{Path: "flag-revert", Plan: placed(planRevert), Do: placed(revert)},
			{Path: "flag-delete", Plan: placed(planRemove), Do: placed(remove)},
			{Path: "flag-experiment-start", Do: placed(startExperiment)},
			{Path: "flag-experiment-stop", Do: placed(stopExperiment)},
		},
	}
}

// place is the set, flag or segment that a request names.
type place struct {
	Project, Env string
	Key          string // empty for a set
	Segment      bool
}

func placed[T any](f func(*page.Request, place) (T, error)) func(*page.Request) (T, error) {
	return func(r *page.Request) (T, error) {
		return f(r, place{cmp.Or(r.Get("project"), "default"), cmp.Or(r.Get("env"), "default"), r.Text("key"), r.Get("kind") == "segment"})
	}
}

// choose returns flag or segment, depending on the kind of item that p names.
func choose[T any](p place, flag, segment T) T {
	if p.Segment {
		return segment
	}
	return flag
}

// Set returns the name of the set in grants.
func (p place) Set() string { return p.Project + "/" + p.Env }

// Kind returns flag or segment.
func (p place) Kind() eval.Kind { return choose(p, eval.Flag, eval.Segment) }

// URL returns the URL of a view of the place. The pairs add or replace parameters.
func (p place) URL(path string, pairs ...any) string {
	return page.URL(path, append([]any{"project", p.Project, "env", p.Env, "key", p.Key, "kind", choose(p, "", "segment")}, pairs...)...)
}

// Fields is like URL, for the hidden fields of a form.
func (p place) Fields(pairs ...any) url.Values {
	_, query, _ := strings.Cut(p.URL("", pairs...), "?")
	values, _ := url.ParseQuery(query) // it was just encoded
	return values
}

// Command returns a command line for the place. options are pairs of names and values; empty values are left out.
func (p place) Command(verb string, options ...string) string {
	return p.commandWith(verb, nil, options...)
}

// commandWith is like Command, with arguments after the key.
func (p place) commandWith(verb string, args []string, options ...string) string {
	words := strings.Fields(choose(p, "flag ", "flag segment ") + verb)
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
func (p place) get(ctx context.Context, r *page.Request, revision uint32) (*pb.Item, error) {
	c := pb.NewFlagsClient(r.Conn)
	return choose(p, c.Get, c.GetSegment)(ctx, &pb.GetRequest{Project: p.Project, Env: p.Env, Key: p.Key, AtRevision: revision})
}

func (p place) list(ctx context.Context, r *page.Request, req *pb.ListRequest) (*pb.ListResponse, error) {
	c := pb.NewFlagsClient(r.Conn)
	req.Project = p.Project
	req.Env = p.Env
	return choose(p, c.List, c.ListSegments)(ctx, req)
}

func number(r *page.Request, name string) (uint32, error) {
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
