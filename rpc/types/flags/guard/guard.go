// Package guard rolls a flag back when a monitoring system posts an alert. It has no state: the flag's history shows
// whether an alert has been handled.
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

// Serve answers a request for Pattern. The server limits the size of the body.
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
	q, a := &pb.GetRequest{Project: r.PathValue("project"), Env: query.Get("env"), Key: r.PathValue("key")}, parseAlert(body)
	for {
		o, err := g.handle(ctx, q, a, wanted == "kill")
		if err == nil {
			w.Header().Set("Content-Type", "application/json")
			_ = json.NewEncoder(w).Encode(o)
		}
		if serve.CodeOf(err) != fsm.Conflict || sleep.For(ctx, 20*time.Millisecond) != nil {
			return err
		}
	}
}

// handle acts on an alert. It returns a conflict if the flag changes meanwhile, so concurrent alerts act once.
func (g Guard) handle(ctx context.Context, q *pb.GetRequest, a alert, kill bool) (outcome, error) {
	flag, err := g.flags.Get(ctx, q, eval.Flag)
	if err != nil {
		return outcome{}, err
	}
	history, err := g.history(ctx, q, a.since)
	if err != nil {
		return outcome{}, err
	}
	origin := originOf(history)
	handled := func(c *pb.Change) bool {
		return (isRollback(c.Action) || c.Action == "lift") && !c.At.AsTime().Before(a.since)
	}
	switch {
	case !a.firing:
		return outcome{"none", "no alert is firing", flag.Revision}, nil
	case flag.KilledVariant != "":
		return outcome{"none", "the flag is killed", flag.Revision}, nil
	case !kill && isRollback(origin):
		return outcome{"none", "the flag is already rolled back", flag.Revision}, nil
	case !a.since.IsZero() && slices.ContainsFunc(history, handled):
		return outcome{"none", "the alert was already handled", flag.Revision}, nil
	case !kill && origin != "create":
		item, err := g.flags.Revert(ctx, &pb.RevertRequest{Project: q.Project, Env: q.Env, Key: q.Key, Revision: &flag.Revision, Reason: a.reason()}, eval.Flag, action)
		// The previous definition may have left the history, need a segment that is gone, or no longer fit.
		if code := serve.CodeOf(err); code != fsm.NotFound && code != fsm.Invalid && code != fsm.Exhausted {
			return outcome{"revert", a.reason(), item.GetRevision()}, err
		}
	}
	item, err := g.flags.Kill(ctx, &pb.KillRequest{Project: q.Project, Env: q.Env, Key: q.Key, Revision: &flag.Revision, Reason: a.reason()}, action)
	return outcome{"kill", a.reason(), item.GetRevision()}, err
}

// history returns the newest changes, back to the one that wrote the current definition and to since, if that is set.
// It reads no further, because comparing all versions of a large flag can take longer than a request may.
func (g Guard) history(ctx context.Context, q *pb.GetRequest, since time.Time) (changes []*pb.Change, _ error) {
	next := &pb.HistoryRequest{Project: q.Project, Env: q.Env, Key: q.Key, PageSize: 1}
	for {
		page, err := g.flags.History(ctx, next, eval.Flag)
		if err != nil {
			return nil, err
		}
		changes, next.PageToken = append(changes, page.Changes...), page.NextPageToken
		if next.PageToken == "" || (originOf(changes) != "create" && (since.IsZero() || changes[len(changes)-1].At.AsTime().Before(since))) {
			return changes, nil
		}
	}
}

func isRollback(a string) bool { return a == action || a == "revert" }

// originOf returns the action that wrote the current definition, or create if the history does not show it.
func originOf(history []*pb.Change) string {
	for _, c := range history {
		if slices.ContainsFunc(c.Differences, func(d *pb.Difference) bool { return d.Path != "/killed_variant" }) {
			return c.Action
		}
	}
	return "create"
}
