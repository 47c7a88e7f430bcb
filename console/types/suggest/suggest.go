// Package suggest is the console's section for autocomplete.
package suggest

import (
	"embed"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/types/suggest"
)

//go:embed *.html
var templates embed.FS

const maxIndexes = 200

// Section returns the console section for autocomplete.
func Section() page.Section {
	return page.Section{
		Title: "Autocomplete", Area: suggest.Area, Templates: templates, Search: search,
		Funcs: map[string]any{"suggestPercent": func(rate float64) string { return strconv.FormatFloat(100*rate, 'f', 1, 64) + " %" }},
		Views: []page.View{
			{Path: "suggest-try", Title: "Try", Template: "suggest-try", Tab: true, Load: tryQuery},
			{Path: "suggest-top", Title: "Searches", Template: "suggest-top", Tab: true, Live: page.EverySecond, Load: showStats},
			{Path: "suggest-rules", Title: "Rules", Template: "suggest-rules", Tab: true, Load: showRules},
			graph.TrafficView("suggest-traffic", "suggest-traffic",
				graph.Chart{Title: "Queries per second", Query: &graph.Query{Metric: "holdfast_suggest_queries_total", By: "outcome"}},
				graph.Chart{Title: "Events per second", Query: &graph.Query{Metric: "holdfast_suggest_events_total", By: "event"}},
			),
		},
		Actions: []page.Action{
			{Path: "suggest-rule-put", Do: putRule},
			{Path: "suggest-rule-delete", Plan: planDeleteRule, Do: deleteRule},
		},
	}
}

func api(r *page.Request) pb.SuggestClient { return pb.NewSuggestClient(r.Conn) }

func search(r *page.Request, text string) ([]page.Hit, error) {
	index, err := api(r).GetIndex(r.Context(), &pb.SuggestIndexRequest{Index: text})
	if err != nil {
		return nil, page.IgnoreNotFound(err)
	}
	return []page.Hit{{Kind: "Index for autocomplete", Title: index.Index, URL: page.URL("suggest-try", "index", index.Index)}}, nil
}

// view is the template data of the pages: the indexes that the user may read, and the data of the selected index, if any.
type view struct {
	Indexes []string
	Index   string

	Answer *pb.Suggestions
	// Problem says why the query failed. The page keeps its form, so that the user can correct the query.
	Problem string
	Stats   *pb.SuggestStats
	Rules   *pb.SuggestRules
}

// selectIndex lists the indexes and selects the one in the "index" parameter, or else the first.
func selectIndex(r *page.Request) (*view, error) {
	found, err := page.Load(r, api(r).ListIndexes, &pb.ListSuggestIndexesRequest{PageSize: maxIndexes})
	v := &view{Index: r.Get("index")}
	for _, x := range found.GetIndexes() {
		v.Indexes = append(v.Indexes, x.Index)
	}

	switch {
	case v.Index != "" && !slices.Contains(v.Indexes, v.Index):
		v.Indexes = append(v.Indexes, v.Index)
	case v.Index == "" && len(v.Indexes) > 0:
		v.Index = v.Indexes[0]
	}
	return v, err
}

// tryQuery runs the autocomplete query from the form, with an explanation of the scores.
func tryQuery(r *page.Request) (any, error) {
	v, err := selectIndex(r)
	if err != nil || v.Index == "" {
		return v, err
	}

	if _, err := page.Load(r, api(r).GetIndex, &pb.SuggestIndexRequest{Index: v.Index}); err != nil {
		return nil, err
	}

	req := &pb.SuggestQuery{Index: v.Index, Q: r.Get("q"), User: r.Get("user"), Input: r.Get("input"), Explain: true}
	if v.Answer, err = api(r).Complete(r.Context(), req); err != nil { // loading the index may exceed the timeout of page.Load
		v.Problem = page.Message(err)
	}
	return v, nil
}

func showStats(r *page.Request) (any, error) {
	v, err := selectIndex(r)
	if err == nil && v.Index != "" {
		v.Stats, err = page.Load(r, api(r).GetStats, &pb.SuggestStatsRequest{Index: v.Index})
	}
	return v, err
}

func showRules(r *page.Request) (any, error) {
	v, err := selectIndex(r)
	if err == nil && v.Index != "" {
		v.Rules, err = page.Load(r, api(r).ListRules, &pb.SuggestIndexRequest{Index: v.Index})
	}
	return v, err
}

func putRule(r *page.Request) (_ page.Done, err error) {
	req := &pb.SuggestRule{Index: r.Get("index"), Name: r.Get("name"), Action: r.Get("kind"), Text: r.Get("text"), Prefix: r.Get("prefix")}
	if req.Action == pb.Ban {
		for word := range strings.SplitSeq(req.Text, ",") {
			req.Words = append(req.Words, strings.TrimSpace(word))
		}
		req.Text = ""
	}

	if factor := r.Get("factor"); factor != "" {
		if req.Factor, err = strconv.ParseFloat(factor, 64); err != nil {
			return page.Done{}, page.Invalidf("factor must be a number")
		}
	}

	var flags []string
	for _, word := range req.Words {
		flags = append(flags, "--word="+word)
	}

	for _, flag := range [][2]string{{"--text=", req.Text}, {"--prefix=", req.Prefix}, {"--factor=", r.Get("factor")}} {
		if flag[1] != "" {
			flags = append(flags, flag[0]+flag[1])
		}
	}

	_, err = api(r).PutRule(r.Context(), req)
	return page.Done{Message: "Saved the rule " + req.Name, Command: form.Command("suggest rule put", flags, req.Index, req.Name, req.Action)}, err
}

func ruleOf(r *page.Request) *pb.SuggestRuleRequest {
	return &pb.SuggestRuleRequest{Index: r.Get("index"), Name: r.Text("name")}
}

func planDeleteRule(r *page.Request) (page.Plan, error) {
	rule, err := api(r).GetRule(r.Context(), ruleOf(r))
	return page.Plan{
		Title: "Delete the rule " + rule.GetName(), Steps: []string{"This " + rule.GetAction() + " ends at once, on all nodes."},
		Command: form.Command("suggest rule delete", nil, rule.GetIndex(), rule.GetName()), Button: "Delete",
	}, err
}

func deleteRule(r *page.Request) (page.Done, error) {
	_, err := api(r).DeleteRule(r.Context(), ruleOf(r))
	return page.Done{Message: "Deleted the rule " + r.Text("name")}, err
}
