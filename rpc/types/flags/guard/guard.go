// Package guard rolls a flag back when a monitoring system posts an alert. It is stateless: the flag's history shows
// whether an alert has been handled. A "release" is the last change to what the flag serves. The guard reverts the release if
// it can prove that this enables the feature for no additional client (reach.go), and otherwise kills the flag.
package guard

import (
	"cmp"
	"context"
	"encoding/json"
	"io"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// Pattern is the route of the guard.
const Pattern = "POST /api/v1/flags/{project}/{key}/guard"

// action marks the guard's entries in the history. It is stored and must not change.
const action = "guard"

// Guard handles alerts.
type Guard struct{ flags *store.Store }

// New returns a guard for the flags of a store.
func New(flags *store.Store) Guard { return Guard{flags} }

// Ops returns the guard's operation.
func (g Guard) Ops() []serve.Op {
	return []serve.Op{serve.On(serve.HTTP(Pattern, serve.Write, serve.ConfigChange, g.Serve).WithPlainNames(), func(r *http.Request) string {
		return r.PathValue("project") + "/" + cmp.Or(r.URL.Query().Get("env"), "default")
	})}
}

type outcome struct {
	Action   string `json:"action"`
	Reason   string `json:"reason"`
	Revision uint32 `json:"revision"`
}

// Serve handles a request for Pattern. The server limits the size of the body.
func (g Guard) Serve(w http.ResponseWriter, r *http.Request) error {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return serve.Invalidf("the query: %v", err)
	}

	for name := range query {
		if name != "env" && name != "action" { // a mistyped env would roll back another environment
			return serve.Invalidf("unknown parameter %.64q: use env and action", name)
		}
	}

	wanted := cmp.Or(query.Get("action"), "revert")
	if wanted != "revert" && wanted != "kill" {
		return serve.Invalidf("action %.64q: use revert or kill", wanted)
	}

	body, err := io.ReadAll(r.Body)
	if err != nil {
		return serve.Invalidf("read the alert: %v", err)
	}

	if err := serve.CheckValid(r.Context()); err != nil {
		return err
	}

	host, _, _ := net.SplitHostPort(r.RemoteAddr)
	actor := metadata.Pairs("holdfast-actor", cmp.Or(r.Header.Get("Holdfast-Actor"), r.UserAgent()), "x-forwarded-for", host)
	ctx, cancel := context.WithTimeout(metadata.NewIncomingContext(r.Context(), actor), serve.RequestTimeout)
	defer cancel()

	req, a := &pb.GetRequest{Project: r.PathValue("project"), Env: query.Get("env"), Key: r.PathValue("key")}, parseAlert(body)
	for {
		o, err := g.handle(ctx, req, a, wanted == "kill")
		if err == nil {
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(o)
		}

		if serve.CodeOf(err) != fsm.Conflict || sleep.For(ctx, 20*time.Millisecond) != nil {
			return err
		}
	}
}

// handle acts on an alert. It returns a Conflict error if the flag changes concurrently, so simultaneous alerts act only once.
func (g Guard) handle(ctx context.Context, req *pb.GetRequest, a alert, kill bool) (outcome, error) {
	flag, err := g.flags.Get(ctx, req, eval.Flag)
	if err != nil {
		return outcome{}, err
	}

	history, err := g.history(ctx, req, a.since)
	if err != nil {
		return outcome{}, err
	}

	release := lastRelease(history)
	handled := func(c *pb.Change) bool {
		return (isRollback(c.Action) || c.Action == "lift") && !c.At.AsTime().Before(a.since)
	}

	none := func(reason string) (outcome, error) { return outcome{"none", reason, flag.Revision}, nil }
	switch {
	case !a.firing:
		return none("no alert is firing")
	case flag.KilledVariant != "":
		return none("the flag is killed")
	case !a.since.IsZero() && slices.ContainsFunc(history, handled):
		return none("the alert was already handled")
	}

	if !kill && release != nil {
		v, err := g.compare(ctx, req, flag, release)
		switch duringAlert := !a.since.IsZero() && release.At.AsTime().After(a.since); {
		case err != nil:
			return outcome{}, err
		case isRollback(release.Action) && !v.releasedAnyway(release), v.restored:
			return none("the flag is already rolled back")
		case v.offForAll:
			return none("the flag is off for all clients")
		case isRollback(release.Action), v.idle: // there is nothing to go back to
		case duringAlert && v.narrowed:
			return none("the flag was changed after the alert began")
		case !duringAlert && v.widened:
			back := &pb.RevertRequest{Project: req.Project, Env: req.Env, Key: req.Key, Revision: &flag.Revision, ToRevision: release.Revision - 1, Reason: a.reason()}
			item, err := g.flags.Revert(ctx, back, eval.Flag, action)

			// The previous definition may have left the history, need a segment that is gone, or no longer fit.
			if code := serve.CodeOf(err); code != fsm.NotFound && code != fsm.Invalid && code != fsm.Exhausted {
				return outcome{"revert", a.reason(), item.GetRevision()}, err
			}
		}
	}

	item, err := g.flags.Kill(ctx, &pb.KillRequest{Project: req.Project, Env: req.Env, Key: req.Key, Revision: &flag.Revision, Reason: a.reason()}, action)
	if serve.CodeOf(err) == fsm.Invalid {
		err = serve.Invalidf("the guard can only kill a flag that has an offVariant: %v", err)
	}
	return outcome{"kill", a.reason(), item.GetRevision()}, err
}

// comparison holds what can be proved about a flag compared with its definition before a release. Without proof, the guard kills.
type comparison struct {
	offForAll bool
	// widened means that the release disabled the feature for no client, so reverting it enables the feature for none.
	// narrowed means that the release enabled the feature for no client. Both are set for a flag without an off variant.
	widened, narrowed bool
	// idle means that the release changed nothing for any client.
	idle bool
	// usesChanged means that a segment or a prerequisite has changed since the release.
	usesChanged bool
	// restored means that the release of a flag without an off variant has undone the one before it.
	restored bool
}

// releasedAnyway reports whether a rollback enabled the feature for more clients, or a dependency may have done so since.
func (v comparison) releasedAnyway(rollback *pb.Change) bool {
	return v.usesChanged || (rollback.Action != action && v.widened && !v.narrowed)
}

func (g Guard) compare(ctx context.Context, req *pb.GetRequest, flag *pb.Item, release *pb.Change) (v comparison, _ error) {
	name := eval.Name{Kind: eval.Flag, Key: req.Key}
	_, set, err := g.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return v, err
	}

	current, err := eval.Parse(name, []byte(flag.Definition))
	if err != nil {
		return v, nil //nolint:nilerr // a kill also works for a definition of a newer version
	}

	off := current.ValueOf(current.OffVariant())
	now := g.flags.Now()
	served := reachOf(current, off, now)
	v.offForAll = off != "" && within(served, offForAll)

	if release.Revision == 1 {
		return v, nil
	}

	before, err := g.flags.Get(ctx, &pb.GetRequest{Project: req.Project, Env: req.Env, Key: req.Key, AtRevision: release.Revision - 1}, eval.Flag)
	if serve.CodeOf(err) == fsm.NotFound {
		return v, nil
	} else if err != nil {
		return v, err
	}

	earlier, err := eval.Parse(name, []byte(before.Definition))
	if err != nil {
		return v, nil //nolint:nilerr // as above
	}

	if off == "" {
		restored, err := g.restores(ctx, req, flag, before)
		return comparison{widened: true, narrowed: true, restored: restored}, err
	}

	for used := range set.Needed(current.Uses()...) {
		if set.Get(used).Revision >= release.Revision { // that may have been the release
			v.usesChanged = set.Get(used).Revision > release.Revision
			return v, nil
		}
	}

	servedBefore := reachOf(earlier, off, now)
	v.widened, v.narrowed = within(servedBefore, served), within(served, servedBefore)
	v.idle = v.widened && v.narrowed && len(features(off, current, earlier)) == 1
	return v, nil
}

// restores reports whether a flag has the definition that it had before an earlier one.
func (g Guard) restores(ctx context.Context, req *pb.GetRequest, flag, earlier *pb.Item) (bool, error) {
	if earlier.Revision == 1 {
		return false, nil
	}

	older, err := g.flags.Get(ctx, &pb.GetRequest{Project: req.Project, Env: req.Env, Key: req.Key, AtRevision: earlier.Revision - 1}, eval.Flag)
	if serve.CodeOf(err) == fsm.NotFound {
		return false, nil
	}
	return older.GetDefinition() == flag.Definition, err
}

// features returns the set of variant values in the definitions, except for off.
func features(off string, definitions ...*eval.Item) map[string]bool {
	values := make(map[string]bool)
	for _, d := range definitions {
		for _, variant := range d.Variants() {
			values[d.ValueOf(variant)] = true
		}
	}

	delete(values, off)
	return values
}

// history returns the newest changes, back to the last release and to since, if that is set.
// It reads no further, because comparing all versions of a large flag can take longer than a request may.
func (g Guard) history(ctx context.Context, req *pb.GetRequest, since time.Time) (changes []*pb.Change, _ error) {
	next := &pb.HistoryRequest{Project: req.Project, Env: req.Env, Key: req.Key, PageSize: 1}
	for {
		page, err := g.flags.History(ctx, next, eval.Flag)
		if err != nil {
			return nil, err
		}

		changes = append(changes, page.Changes...)
		next.PageToken = page.NextPageToken
		if next.PageToken == "" || (lastRelease(changes) != nil && (since.IsZero() || changes[len(changes)-1].At.AsTime().Before(since))) {
			return changes, nil
		}
	}
}

func isRollback(a string) bool { return a == action || a == "revert" }

// lastRelease returns the newest change that affects what the definition serves, or nil if the history has none.
func lastRelease(history []*pb.Change) *pb.Change {
	serves := func(d *pb.Difference) bool {
		field, _, _ := strings.Cut(strings.TrimPrefix(d.Path, "/"), "/")
		return !slices.Contains([]string{"killed_variant", "description", "owners", "metadata"}, field)
	}

	for _, c := range history {
		if slices.ContainsFunc(c.Differences, serves) {
			return c
		}
	}
	return nil
}
