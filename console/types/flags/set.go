package flags

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

func listSets(r *page.Request, _ itemRef) (any, error) {
	var d struct {
		Found  *pb.ListSetsResponse
		Charts *graph.Charts
	}

	req := &pb.ListSetsRequest{Text: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}
	r.GoRequired(page.Into(&d.Found, pb.NewFlagsClient(r.Conn).ListSets, req))

	if r.Get("q") == "" { // a filter scans all keys, which is too expensive to repeat every second
		r.Live = page.EverySecond
		d.Charts = graph.Draw(r,
			graph.Chart{Title: "Evaluations per second", Query: &graph.Query{Metric: "holdfast_flag_evaluations_total", By: "source"}},
			graph.Chart{Title: "Connected SDKs", Query: &graph.Query{Metric: "holdfast_flag_watchers", By: "node"}})
	}
	return &d, r.Wait()
}

// listing is the template data of a page that shows the header and the response to a single RPC.
type listing[T any] struct {
	header
	Found T
}

func loadListing[T any](r *page.Request, p itemRef, find func(context.Context) (T, error)) (*listing[T], error) {
	d := &listing[T]{}
	d.load(r, p, nil)

	r.GoRequired(func(ctx context.Context) (err error) {
		d.Found, err = find(ctx)
		return err
	})
	return d, r.Wait()
}

type itemList struct {
	*pb.ListResponse
	Rows  []*item
	Stale map[string]*pb.StaleFlag
}

func listItems(r *page.Request, p itemRef) (any, error) {
	return loadListing(r, p, func(ctx context.Context) (*itemList, error) {
		found, err := p.list(ctx, r, &pb.ListRequest{
			Text: r.Get("q"), Owner: r.Get("owner"), State: r.Get("state"), Segment: r.Text("uses"), PageSize: pageSize, PageToken: r.Get("cursor"),
		})

		list := &itemList{ListResponse: found, Stale: map[string]*pb.StaleFlag{}}
		req := &pb.ListStaleRequest{Project: p.Project, Env: p.Env, PageSize: pageSize}
		for _, it := range found.GetItems() {
			list.Rows, req.Keys = append(list.Rows, decode(it)), append(req.Keys, it.Key)
		}

		if len(req.Keys) > 0 && !p.Segment {
			r.Go("which flags are stale", func(ctx context.Context) error {
				stale, err := pb.NewFlagUsageClient(r.Conn).ListStale(ctx, req)
				for _, f := range stale.GetFlags() {
					list.Stale[f.Key] = f
				}
				return err
			})
		}

		return list, err
	})
}

func listStale(r *page.Request, p itemRef) (any, error) {
	days, err := uint32Param(r, "days")
	if err != nil {
		return nil, err
	}

	return loadListing(r, p, func(ctx context.Context) (*pb.ListStaleResponse, error) {
		req := &pb.ListStaleRequest{Project: p.Project, Env: p.Env, Days: days, PageSize: pageSize, PageToken: r.Get("cursor")}
		return pb.NewFlagUsageClient(r.Conn).ListStale(ctx, req)
	})
}

func listCopies(r *page.Request, p itemRef) (any, error) {
	return loadListing(r, p, func(ctx context.Context) (*delivery, error) { return loadDelivery(ctx, r, p) })
}

// search finds sets, flags and segments. Exact key matches come first.
func search(r *page.Request, text string) ([]page.Hit, error) {
	const maxSets, maxItemsPerKind = 5, 4
	sets, err := pb.NewFlagsClient(r.Conn).ListSets(r.Context(), &pb.ListSetsRequest{Text: text, PageSize: maxSets})
	if err != nil {
		return nil, err
	}

	var exact, others []page.Hit
	if sets.NextPageToken != "" {
		others = append(others, page.Hit{Kind: "Flags", Title: "All " + strconv.Itoa(int(sets.Total)) + " flag sets with " + text, URL: page.URL("flags", "q", text)})
	}

	for _, set := range sets.Sets {
		p := itemRef{Project: set.Project, Env: set.Env}
		if strings.Contains(strings.ToLower(p.Set()), strings.ToLower(text)) {
			others = append(others, page.Hit{Kind: "Flag set", Title: p.Set(), URL: p.URL("flag-set")})
		}

		for _, p.Segment = range []bool{false, true} {
			hit := func(key string) page.Hit {
				return page.Hit{Kind: flagOrSegment(p, "Flag in ", "Segment in ") + p.Set(), Title: key, URL: p.URL("flag", "key", key)}
			}

			found, listErr := p.list(r.Context(), r, &pb.ListRequest{Text: text, PageSize: pageSize})
			err = cmp.Or(err, listErr)

			for i, it := range found.GetItems() {
				if it.Key == text {
					exact = append(exact, hit(it.Key))
				} else if i < maxItemsPerKind {
					others = append(others, hit(it.Key))
				}
			}
		}
	}

	return slices.Concat(exact, others), err
}
