package flags

import (
	"context"
	"fmt"
	"slices"
	"strings"

	approvalspb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// maxEnvs is the maximum number of environments that a page lists for selection and compares.
const maxEnvs = 12

// header is the data shown at the top of every page of a set or an item.
type header struct {
	itemRef
	Envs     []string
	MoreEnvs bool // the project has more than maxEnvs environments
	// Pending has the approval requests whose target is this flag, or any flag on the page of a set. Nearby has the set's other
	// requests. They may affect this item too, because a request that changes several protected flags has only one of them as its target.
	Pending, Nearby []*approvalspb.Approval
}

// load fills the header in the background. It calls forEachEnv, if not nil, for every environment of the project.
func (h *header) load(r *page.Request, p itemRef, forEachEnv func(env string)) {
	if h.itemRef, r.Title = p, p.Key; p.Key == "" {
		r.Title = p.Set()
	}

	r.Go("the environments", func(ctx context.Context) error {
		found, err := pb.NewFlagsClient(r.Conn).ListSets(ctx, &pb.ListSetsRequest{Project: p.Project, PageSize: maxEnvs})
		for _, set := range found.GetSets() {
			h.Envs = append(h.Envs, set.Env)
		}

		if h.MoreEnvs = found.GetNextPageToken() != ""; !slices.Contains(h.Envs, p.Env) {
			h.Envs = append(h.Envs, p.Env)
		}

		if forEachEnv != nil {
			for _, env := range h.Envs {
				forEachEnv(env)
			}
		}
		return err
	})

	r.Go("the requests for approval", func(ctx context.Context) error {
		found, err := approvalspb.NewApprovalsClient(r.Conn).ListApprovals(ctx, &approvalspb.ListApprovalsRequest{State: "pending"})
		for _, a := range found.GetApprovals() {
			switch key, ok := strings.CutPrefix(a.Target, "flag "+p.Set()+"/"); {
			case ok && (p.Key == "" || (key == p.Key && !p.Segment)):
				h.Pending = append(h.Pending, a)
			case ok:
				h.Nearby = append(h.Nearby, a)
			}
		}
		return err
	})
}

type tab struct {
	Title, URL string
	Current    bool
}

// Tabs returns the links between the pages of a set or an item.
func (h *header) Tabs(current string) (tabs []tab) {
	add := func(title, path string, segment bool) {
		tabs = append(tabs, tab{title, itemRef{h.Project, h.Env, h.Key, segment}.URL(path), path == current && segment == h.Segment})
	}

	if h.Key == "" {
		add("Flags", "flag-set", false)
		add("Segments", "flag-set", true)
		add("Test all flags", "flag-test-all", false)
		add("Nodes and SDKs", "flag-copies", false)
		add("Experiments", "flag-experiments", false)
		add("Stale", "flag-stale", false)
		return tabs
	}

	add(flagOrSegment(h.itemRef, "Flag", "Segment"), "flag", h.Segment)
	add("History", "flag-history", h.Segment)
	if !h.Segment {
		add("Usage and experiment", "flag-usage", false)
	}
	return tabs
}

// delivery describes which nodes and SDKs lack the newest revision of a set.
type delivery struct {
	*pb.ListCopiesResponse
	Watching uint32 // connected SDKs, over all nodes
	Problems []string
	// Left is the number of SDK watch streams in the response that disconnected with an older revision and do not seem to have reconnected.
	Left int
}

func loadDelivery(ctx context.Context, r *page.Request, p itemRef) (*delivery, error) {
	copies, err := pb.NewFlagsClient(r.Conn).ListCopies(ctx, &pb.ListCopiesRequest{Project: p.Project, Env: p.Env})
	if err != nil {
		return nil, err
	}

	r.AddUnresponsiveNodes(copies.Silent...)
	d := &delivery{ListCopiesResponse: copies}
	report := func(format string, args ...any) { d.Problems = append(d.Problems, fmt.Sprintf(format, args...)) }
	for _, name := range d.Silent {
		report("Node %s does not respond. Clients that still reach it may get old values.", name)
	}

	for _, n := range d.Nodes {
		d.Watching += n.Watching
		if n.Revision < d.Revision {
			report("Node %s serves revision %d, not %d.", n.Node, n.Revision, d.Revision)
		}
		if n.Isolated {
			report("Node %s knows no leader, so it gets no changes.", n.Node)
		}
		if n.Watching > 0 && n.Watchers[0].Revision < n.Revision {
			report("An SDK on node %s has revision %d, not %d.", n.Node, n.Watchers[0].Revision, d.Revision)
		}

		for _, w := range n.Watchers {
			if d.LeftBehind(w) {
				d.Left++
			}
		}
	}

	return d, nil
}

// LeftBehind reports whether a watch closed with an old revision, and its client has not reconnected from the same host.
func (d *delivery) LeftBehind(w *pb.Watcher) bool {
	host := func(w *pb.Watcher) string { return w.Address[:strings.LastIndex(w.Address, ":")+1] }
	isReconnect := func(x *pb.Watcher) bool {
		return x.Client == w.Client && host(x) == host(w) && x.StartedAt.AsTime().After(w.StartedAt.AsTime())
	}
	return w.EndedAt != nil && w.Revision < d.Revision &&
		!slices.ContainsFunc(d.Nodes, func(n *pb.NodeCopy) bool { return slices.ContainsFunc(n.Watchers, isReconnect) })
}
