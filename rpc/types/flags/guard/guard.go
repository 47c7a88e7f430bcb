// Package guard rolls a flag back when a monitoring system posts an alert. It is stateless: the flag's history shows whether
// an alert has been handled.
//
// A "release" is the last change to what the flag serves. The guard reverts the release if it can prove that reverting enables
// the feature for no additional client (reach.go). Otherwise it kills the flag, which serves the off variant to all clients.
package guard

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// Pattern is the route of the guard.
const Pattern = "POST /api/v1/flags/{project}/{key}/guard"

// guardAction is the action recorded in a flag's history for changes made by the guard. It is persisted and must not change.
const guardAction = "guard"

// Guard handles alerts.
type Guard struct {
	flags *store.Store
	table *serve.Table
}

// New returns a guard for the flags of a store.
func New(flags *store.Store, table *serve.Table) Guard { return Guard{flags, table} }

// Ops returns the guard's operation.
func (g Guard) Ops() []serve.Op {
	return []serve.Op{serve.On(serve.HTTP(Pattern, serve.Write, serve.ConfigChange, g.Serve).WithPlainNames().HonorsKey(), func(r *http.Request) string {
		return r.PathValue("project") + "/" + cmp.Or(r.URL.Query().Get("env"), "default")
	})}
}

// outcome is the response body. Action is "none", "revert" or "kill".
type outcome struct {
	Action   string `json:"action"`
	Reason   string `json:"reason"`
	Revision uint32 `json:"revision"`
}

// Serve handles a request for Pattern. The server limits the size of the body.
func (g Guard) Serve(w http.ResponseWriter, r *http.Request) error {
	if err := serve.CheckQuery(r, "env", "action"); err != nil { // a mistyped env would roll back another environment
		return err
	}

	query := r.URL.Query()
	wanted := cmp.Or(query.Get("action"), "revert")
	if wanted != "revert" && wanted != "kill" {
		return serve.Invalidf("action %.64q: use revert or kill", wanted)
	}

	body, err := io.ReadAll(r.Body)
	if err != nil {
		return serve.Invalidf("read the alert: %v", err)
	}

	if err := serve.CheckCredential(r.Context()); err != nil {
		return err
	}

	host, _, _ := net.SplitHostPort(r.RemoteAddr)
	actor := metadata.Pairs("holdfast-actor", cmp.Or(r.Header.Get("Holdfast-Actor"), r.UserAgent()), "x-forwarded-for", host)
	req := &pb.GetRequest{Project: r.PathValue("project"), Env: query.Get("env"), Key: r.PathValue("key")}

	whole := wrapperspb.Bytes(fmt.Appendf(nil, "%q %s", r.URL.RequestURI(), body))
	resp, err := serve.Once(r.Context(), g.table, whole, func(ctx context.Context) (*wrapperspb.BytesValue, error) {
		ctx, cancel := context.WithTimeout(metadata.NewIncomingContext(ctx, actor), serve.RequestTimeout)
		defer cancel()

		// Retry if the flag changes between reading it and rolling it back.
		for a := parseAlert(body); ; {
			o, err := g.handle(ctx, req, a, wanted == "kill")
			if err == nil {
				text, err := json.Marshal(o)
				return wrapperspb.Bytes(append(text, '\n')), err
			}
			if serve.CodeOf(err) != fsm.Conflict || sleep.For(ctx, 20*time.Millisecond) != nil {
				return nil, err
			}
		}
	})
	if err != nil {
		return err
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(resp.Value)
	return nil
}

// handle acts on an alert. It returns a Conflict error if the flag changes concurrently, so that simultaneous alerts cause only one
// rollback.
func (g Guard) handle(ctx context.Context, req *pb.GetRequest, a alert, forceKill bool) (outcome, error) {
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

	noAction := func(reason string) (outcome, error) { return outcome{"none", reason, flag.Revision}, nil }
	switch {
	case !a.firing:
		return noAction("no alert is firing")
	case flag.KilledVariant != "":
		return noAction("the flag is killed")
	case !a.since.IsZero() && slices.ContainsFunc(history, handled):
		return noAction("the alert was already handled")
	}

	if !forceKill && release != nil {
		effect, err := g.analyzeRelease(ctx, req, flag, release)
		switch duringAlert := !a.since.IsZero() && release.At.AsTime().After(a.since); {
		case err != nil:
			return outcome{}, err
		case isRollback(release.Action) && !effect.mayHaveWidened(release), effect.restored:
			return noAction("the flag is already rolled back")
		case effect.offForAll:
			return noAction("the flag is off for all clients")
		case isRollback(release.Action), effect.noEffect: // reverting would not help, so kill the flag below
		case duringAlert && effect.narrowed:
			return noAction("the flag was changed after the alert began")
		case !duringAlert && effect.widened && !effect.wasScheduled:
			revertReq := &pb.RevertRequest{Project: req.Project, Env: req.Env, Key: req.Key, Revision: &flag.Revision, ToRevision: release.Revision - 1, Reason: a.reason()}
			item, err := g.flags.Revert(ctx, revertReq, eval.Flag, guardAction)

			// Fall back to a kill if the previous definition is no longer in the history, refers to a deleted segment, or
			// exceeds a cap.
			if code := serve.CodeOf(err); code != fsm.NotFound && code != fsm.Invalid && code != fsm.Exhausted {
				return outcome{"revert", a.reason(), item.GetRevision()}, err
			}
		}
	}

	item, err := g.flags.Kill(ctx, &pb.KillRequest{Project: req.Project, Env: req.Env, Key: req.Key, Revision: &flag.Revision, Reason: a.reason()}, guardAction)
	if serve.CodeOf(err) == fsm.Invalid {
		err = serve.Invalidf("the guard can only kill a flag that has an offVariant: %v", err)
	}
	return outcome{"kill", a.reason(), item.GetRevision()}, err
}

// releaseEffect holds what can be proved by comparing a flag with its definition before a release. A false field means "not
// proved", and without proof the guard kills the flag.
type releaseEffect struct {
	// offForAll means that the flag currently serves its off value to every client.
	offForAll bool
	// widened means that every client that had the feature before the release still has it, so reverting is safe.
	// narrowed means that every client that has the feature now also had it before the release. Both are true for a flag without an
	// off variant.
	widened, narrowed bool
	// noEffect means that the release changed nothing for any client.
	noEffect bool
	// dependencyChanged means that a segment or a prerequisite has changed since the release.
	dependencyChanged bool
	// scheduled means that the current definition can change what it serves after the release, by a rollout or by a rule that reads
	// the clock.
	scheduled bool
	// wasScheduled means that the definition before the release has a schedule that a revert cannot stop: a rule that reads the clock,
	// or a dependency that changes with time. It is set only for a flag with an off variant.
	wasScheduled bool
	// restored means that the release undid the change before it. It is set only for a flag without an off variant.
	restored bool
}

// mayHaveWidened reports whether the feature may reach more clients despite a rollback: the rollback was a manual revert that enabled
// the feature for more clients, it restored a schedule, or a dependency has changed since.
func (e releaseEffect) mayHaveWidened(rollback *pb.Change) bool {
	return e.dependencyChanged || e.scheduled || (rollback.Action != guardAction && e.widened && !e.narrowed)
}

// analyzeRelease compares the current definition of a flag with its definition before release.
func (g Guard) analyzeRelease(ctx context.Context, req *pb.GetRequest, flag *pb.Item, release *pb.Change) (effect releaseEffect, _ error) {
	name := eval.Name{Kind: eval.Flag, Key: req.Key}
	_, set, err := g.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return effect, err
	}

	current, err := eval.Parse(name, []byte(flag.Definition))
	if err != nil {
		return effect, nil //nolint:nilerr // a kill also works for a definition of a newer version
	}

	off := current.ValueOf(current.OffVariant())
	now := g.flags.Now()
	served := reachOf(current, off, now)
	effect.offForAll = off != "" && isSubset(served, offForAll)
	effect.scheduled = current.RolloutEnd().After(release.At.AsTime()) || (off != "" && hasFixedSchedule(set, current, release.At.AsTime()))

	if release.Revision == 1 {
		return effect, nil
	}

	before, err := g.flags.Get(ctx, &pb.GetRequest{Project: req.Project, Env: req.Env, Key: req.Key, AtRevision: release.Revision - 1}, eval.Flag)
	if serve.CodeOf(err) == fsm.NotFound {
		return effect, nil
	} else if err != nil {
		return effect, err
	}

	earlier, err := eval.Parse(name, []byte(before.Definition))
	if err != nil {
		return effect, nil //nolint:nilerr // as above
	}

	if off == "" {
		restored, err := g.undoesChange(ctx, req, flag, before)
		return releaseEffect{widened: true, narrowed: true, scheduled: effect.scheduled, restored: restored}, err
	}

	for used := range set.WithDependencies(current.Uses()...) {
		if set.Get(used).Revision >= release.Revision { // the change to this dependency may be what caused the alert
			effect.dependencyChanged = set.Get(used).Revision > release.Revision
			return effect, nil
		}
	}

	effect.wasScheduled = hasFixedSchedule(set, earlier, now)

	servedBefore := reachOf(earlier, off, now)
	effect.widened, effect.narrowed = isSubset(servedBefore, served), isSubset(served, servedBefore)
	effect.noEffect = effect.widened && effect.narrowed && len(featureValues(off, current, earlier)) == 1
	return effect, nil
}

// hasFixedSchedule reports whether what a flag serves can change after the given time even if its own rollout is stopped.
func hasFixedSchedule(set *eval.Set, flag *eval.Item, after time.Time) bool {
	for name := range set.WithDependencies(flag.Uses()...) {
		if used := set.Get(name); used != nil && (used.RulesReadClock() || used.RolloutEnd().After(after)) {
			return true
		}
	}
	return flag.RulesReadClock()
}

// undoesChange reports whether flag has the same definition as the version that preceded earlier.
func (g Guard) undoesChange(ctx context.Context, req *pb.GetRequest, flag, earlier *pb.Item) (bool, error) {
	if earlier.Revision == 1 {
		return false, nil
	}

	older, err := g.flags.Get(ctx, &pb.GetRequest{Project: req.Project, Env: req.Env, Key: req.Key, AtRevision: earlier.Revision - 1}, eval.Flag)
	if serve.CodeOf(err) == fsm.NotFound {
		return false, nil
	}
	return older.GetDefinition() == flag.Definition, err
}

// featureValues returns the set of variant values in the definitions, except for the off value.
func featureValues(off string, definitions ...*eval.Item) map[string]bool {
	values := make(map[string]bool)
	for _, d := range definitions {
		for _, variant := range d.Variants() {
			values[d.ValueOf(variant)] = true
		}
	}

	delete(values, off)
	return values
}

// history returns the flag's changes, newest first. It stops once it has found the last release and, if since is set, a change
// older than since. It stops early because diffing all versions of a large flag can exceed the request timeout.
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

func isRollback(a string) bool { return a == guardAction || a == "revert" }

// lastRelease returns the newest change that affects what the definition serves, or nil if the history has none.
func lastRelease(history []*pb.Change) *pb.Change {
	affectsEvaluation := func(d *pb.Difference) bool {
		field, _, _ := strings.Cut(strings.TrimPrefix(d.Path, "/"), "/")
		return !slices.Contains([]string{"killed_variant", "description", "owners", "metadata"}, field)
	}

	for _, c := range history {
		if slices.ContainsFunc(c.Differences, affectsEvaluation) {
			return c
		}
	}
	return nil
}
