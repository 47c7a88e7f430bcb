package store

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Put creates or replaces a flag or segment.
func (s *Store) Put(ctx context.Context, req *pb.PutRequest, kind eval.Kind) (*pb.Item, error) {
	id, name, err := parseTarget(req, kind)
	if err != nil {
		return nil, err
	}

	item, err := eval.Parse(name, []byte(req.Definition))
	if err != nil {
		return nil, invalid(err)
	}

	return execute(ctx, s, write{id, name, req, func(d *draft) error {
		d.put(item, "", "")
		return d.checkRevision(name, req.Revision)
	}}, itemResponse)
}

// Delete deletes a flag or segment that is not in use.
func (s *Store) Delete(ctx context.Context, req *pb.DeleteRequest, kind eval.Kind) (*pb.WriteResponse, error) {
	id, name, err := parseTarget(req, kind)
	if err != nil {
		return nil, err
	}

	return execute(ctx, s, write{id, name, req, func(d *draft) error {
		item, err := d.existing(name, req.Revision)
		if err != nil {
			return err
		}

		if users := d.base.Dependents(name); len(users) > 0 {
			return fsm.Errorf(fsm.Conflict, "%s %q is used by %s: remove the references first", kind, name.Key, formatNames(users))
		}

		d.remove(item)
		return checkNotKilled(item, req.Lift)
	}}, changesResponse)
}

// checkNotKilled rejects the deletion of a killed flag, unless the request also lifts the kill.
func checkNotKilled(item *eval.Item, lift bool) error {
	if item.Killed == "" || lift {
		return nil
	}
	return fsm.Errorf(fsm.Conflict, "%s is killed, and deleting it ends the kill: clients would use their own default; set lift to do that", item.Name)
}

// DeleteSet deletes all flags and segments of a set.
func (s *Store) DeleteSet(ctx context.Context, req *pb.DeleteSetRequest) (*pb.WriteResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	if err == nil && req.Env == "" {
		err = serve.Invalidf("env is missing: name the environment to delete, even if it is default")
	}
	if err != nil {
		return nil, err
	}

	return s.executeOrPreview(ctx, req.DryRun, write{id: id, request: req, plan: func(d *draft) error {
		if countItems(d.base) == 0 {
			return fsm.Errorf(fsm.NotFound, "there is no flag set %s", id)
		}

		d.commit.Isolation = pb.Isolation_ISOLATION_SET
		for item := range d.base.Items(eval.Flag, eval.Segment) {
			if err := checkNotKilled(item, req.Lift); err != nil {
				return err
			}
			d.remove(item)
		}
		return d.configure(settings{}, true)
	}})
}

// Switch enables a boolean flag and sets its default variant to one that has the given value. It returns a Conflict error if the flag
// has no such variant, or if targeting, a rollout or a kill would override the default.
func (s *Store) Switch(ctx context.Context, req *pb.SwitchRequest, value bool) (*pb.Item, error) {
	id, name, err := parseTarget(req, eval.Flag)
	if err != nil {
		return nil, err
	}

	return execute(ctx, s, write{id, name, req, func(d *draft) error {
		item, err := d.existing(name, req.Revision)
		if err != nil {
			return err
		}

		var fields map[string]json.RawMessage
		if err := json.Unmarshal([]byte(item.JSON), &fields); err != nil {
			return err
		}

		hasValue := func(variant string) bool { return item.ValueOf(variant) == strconv.FormatBool(value) }
		variant := slices.IndexFunc(item.Variants(), hasValue)
		// Prefer the current default variant, because other flags may have it as a prerequisite.
		for i, name := range item.Variants() {
			if hasValue(name) && string(fields["defaultVariant"]) == jsonvalue.Format(name) {
				variant = i
			}
		}

		if fields["prerequisites"] != nil && !hasValue(item.OffVariant()) {
			d.warnf("%s has prerequisites: clients that do not meet them do not get %t", name, value)
		}

		switch {
		case item.Killed != "" && !hasValue(item.Killed):
			return fsm.Errorf(fsm.Conflict, "%s is killed; end that with kill --lift", name)
		case fields["targeting"] != nil || fields["rollout"] != nil:
			return fsm.Errorf(fsm.Conflict, "%s has targeting or a rollout; change it with put, or switch it off for all clients with kill", name)
		case variant < 0:
			return fsm.Errorf(fsm.Conflict, "%s has no variant that is %t; change it with put", name, value)
		}

		fields["state"] = []byte(`"ENABLED"`)
		fields["defaultVariant"] = []byte(jsonvalue.Format(item.Variants()[variant]))
		text, err := json.Marshal(fields)
		if err != nil {
			return err
		}

		if item, err = eval.Parse(name, text); err == nil {
			d.put(item, "", "")
		}
		return invalid(err)
	}}, itemResponse)
}

// formatNames joins names for a message, truncating a long list.
func formatNames(names []eval.Name) string {
	const maxNames = 20
	var parts []string
	for _, n := range names[:min(len(names), maxNames)] {
		parts = append(parts, n.String())
	}

	if len(names) > maxNames {
		parts = append(parts, fmt.Sprintf("and %d more", len(names)-maxNames))
	}
	return strings.Join(parts, ", ")
}

// Kill kills a flag or lifts its kill. A killed flag serves one variant, by default its off variant, to all clients regardless
// of its definition. action is recorded in the history, and defaults to "kill" or "lift".
func (s *Store) Kill(ctx context.Context, req *pb.KillRequest, action string) (*pb.Item, error) {
	id, name, err := parseTarget(req, eval.Flag)
	if err != nil {
		return nil, err
	}
	if req.Lift && req.Variant != "" {
		return nil, serve.Invalidf("lift and variant exclude each other: remove one of them")
	}

	return execute(ctx, s, write{id, name, req, func(d *draft) error {
		item, err := d.existing(name, req.Revision)
		if err != nil {
			return err
		}

		edit := &pb.Edit{Item: storedName(name), Action: cmp.Or(action, "lift")}
		if !req.Lift {
			edit.KilledVariant = cmp.Or(req.Variant, item.OffVariant(), item.Killed)
			edit.Action = cmp.Or(action, "kill")

			variants := strings.Join(item.Variants(), ", ")
			if edit.KilledVariant == "" {
				return serve.Invalidf("flag %q has no off variant: name the variant to serve, one of %.500s", name.Key, variants)
			}
			if !slices.Contains(item.Variants(), edit.KilledVariant) {
				return serve.Invalidf("flag %q has no variant %.100q: use one of %.500s", name.Key, req.Variant, variants)
			}
		}

		d.commit.Isolation = pb.Isolation_ISOLATION_KILL
		if edit.KilledVariant != item.Killed {
			d.commit.Edits = []*pb.Edit{edit}
		}
		return nil
	}}, itemResponse)
}

// Revert restores an earlier definition of a flag or segment, as a new revision. action is recorded in the history; the default is
// revert. Any other action is automatic, and stops the restored rollout, whose later steps would release the feature again.
func (s *Store) Revert(ctx context.Context, req *pb.RevertRequest, kind eval.Kind, action string) (*pb.Item, error) {
	id, name, err := parseTarget(req, kind)
	if err != nil {
		return nil, err
	}

	return execute(ctx, s, write{id, name, req, func(d *draft) error {
		if err := d.checkRevision(name, req.Revision); err != nil {
			return err
		}

		definition, killed, err := s.earlierDefinition(id, d.base, name, req.ToRevision)
		if err != nil {
			return err
		}

		item, err := eval.Parse(name, []byte(definition))
		if now := s.Now(); err == nil && action != "" && item.RolloutEnd().After(now) {
			item, err = stopRollout(item, now)
		}
		if err == nil {
			d.put(item, cmp.Or(action, "revert"), killed)
		}
		return invalid(err)
	}}, itemResponse)
}

// earlierDefinition returns the definition that an item had at revision toRevision, or its previous definition if toRevision
// is 0. For a deleted flag, killed is its last kill state, which is restored with it.
func (s *Store) earlierDefinition(id ID, set *eval.Set, name eval.Name, toRevision uint32) (definition, killed string, err error) {
	if toRevision > set.Revision() {
		return "", "", fsm.Errorf(fsm.NotFound, "%s has no revision %d: its newest is %d", id, toRevision, set.Revision())
	}

	rows, done := s.view()
	defer done()

	versionAt := func(revision uint32) (*pb.Version, error) {
		return flags.VersionAt(rows, id.String(), storedName(name), revision)
	}

	current, err := versionAt(set.Revision())
	if err != nil {
		return "", "", err
	}
	if current == nil {
		return "", "", notFound(id, name)
	}

	// Walk back to the last different definition, skipping tombstones and versions that changed only the kill state.
	v := current
	for v != nil && (v.Definition == "" || v.Definition == current.Definition) {
		if v, err = versionAt(v.Revision - 1); err != nil {
			return "", "", err
		}
	}

	if current.Definition == "" {
		killed = v.GetKilledVariant()
	}

	if toRevision != 0 {
		if v, err = versionAt(toRevision); err == nil && v.GetDefinition() == "" {
			err = notInHistory(name, toRevision)
		}
	} else if v == nil {
		err = fsm.Errorf(fsm.NotFound, "the history of %s %q has no earlier definition", name.Kind, name.Key)
	}
	return v.GetDefinition(), killed, err
}

// Promote copies the definition of a flag to another environment.
func (s *Store) Promote(ctx context.Context, req *pb.PromoteRequest) (*pb.WriteResponse, error) {
	from, name, err := parseTarget(req, eval.Flag)
	if err := cmp.Or(err, checkName("to_env", req.ToEnv)); err != nil {
		return nil, err
	}

	to := ID{from.Project, req.ToEnv}
	if to == from {
		return nil, serve.Invalidf("env and to_env are both %q: name another environment", to.Env)
	}

	return s.executeOrPreview(ctx, req.DryRun, write{to, name, req, func(d *draft) error {
		source := s.published(from).set
		item := source.Get(name)
		if item == nil {
			return notFound(from, name)
		}

		if missing := missingDependencies(d.base, source, item); len(missing) > 0 {
			return serve.Invalidf("%s lacks %s, which flag %q needs: first put the segments there, and promote the flags", to, formatNames(missing), name.Key)
		}
		if target := d.base.Get(name); item.Killed != "" && (target == nil || target.Killed == "") {
			return fsm.Errorf(fsm.Conflict, "%s is killed in %s, and its definition would be served in %s: lift the kill first, or use put", name, from, to)
		}

		d.warnOfDifferences(source, from, item)
		d.put(item, "promote", "")
		return d.checkRevision(name, req.Revision)
	}})
}

// missingDependencies returns the direct and indirect dependencies of an item that must first be copied from source to target.
func missingDependencies(target, source *eval.Set, item *eval.Item) (missing []eval.Name) {
	seen := make(map[eval.Name]bool)
	for queue := slices.Clone(item.Uses()); len(queue) > 0; queue = queue[1:] {
		if name := queue[0]; !seen[name] && target.Get(name) == nil {
			seen[name] = true
			missing = append(missing, name)
			if used := source.Get(name); used != nil {
				queue = append(queue, used.Uses()...)
			}
		}
	}
	return missing
}

// Apply atomically writes all flags, segments and settings in a JSON document.
func (s *Store) Apply(ctx context.Context, req *pb.ApplyRequest) (*pb.WriteResponse, error) {
	id, err := ParseID(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	items, err := eval.ParseDocument([]byte(req.Document))
	if err != nil {
		return nil, invalid(err)
	}

	named := make(map[eval.Name]*eval.Item, len(items))
	for _, item := range items {
		named[item.Name] = item
	}

	return s.executeOrPreview(ctx, req.DryRun, write{id: id, request: req, plan: func(d *draft) error {
		if req.Revision != nil && *req.Revision != d.base.Revision() {
			return fsm.Errorf(fsm.Conflict, "%s has revision %d, not %d: read it again", id, d.base.Revision(), *req.Revision)
		}

		d.commit.Isolation = pb.Isolation_ISOLATION_SET // a concurrent write to an unedited item must also conflict
		for _, item := range items {
			if item.Kind != eval.Settings {
				d.put(item, "", item.Killed)
			}
			if old := d.base.Get(item.Name); old != nil && old.Killed == "" && item.Killed != "" {
				d.warnf("%s is killed in the file, but not in %s, and a file does not change that: use kill", item.Name, id)
			}
		}

		if req.Prune {
			gone, killed := d.base.Prunable(func(name eval.Name) bool { return named[name] != nil })
			for _, item := range gone {
				d.remove(item)
			}
			if len(killed) > 0 {
				d.warnf("prune keeps what is killed until the kill is lifted: %s", formatNames(killed))
			}
		}

		return d.configure(settingsOf(named[eval.Name{Kind: eval.Settings}]), req.Prune)
	}})
}

// executeOrPreview executes a write. In a dry run, it only validates the write and lists the changes that it would make.
func (s *Store) executeOrPreview(ctx context.Context, dryRun bool, w write) (*pb.WriteResponse, error) {
	if !dryRun {
		return execute(ctx, s, w, changesResponse)
	}

	serve.MarkDeduplicated(ctx) // a dry run has no effect, so a retry can just run it again
	if _, err := s.Current(ctx, w.id); err != nil {
		return nil, err
	}

	d, err := s.prepare(ctx, w)
	if err != nil {
		return nil, err
	}

	var list changeList
	for _, e := range d.commit.Edits {
		name := nameOf(e.Item)
		before := &pb.Version{}
		if old := d.base.Get(name); old != nil {
			before.Definition = old.JSON
			before.KilledVariant = old.Killed
		}

		if !list.add(diffVersions(name, before, &pb.Version{Definition: e.Definition, KilledVariant: e.KilledVariant, Action: e.Action})) {
			break
		}
	}

	return &pb.WriteResponse{Revision: d.commit.Base, Changes: list.changes, Total: uint32(len(d.commit.Edits))}, nil
}

// itemResponse builds the response to a write that returns the written item.
func itemResponse(rows *fsm.View, w write, receipt *pb.Receipt) (*pb.Item, error) {
	v, err := flags.VersionAt(rows, w.id.String(), storedName(w.name), receipt.Revision)
	if err != nil {
		return nil, err
	}
	v = cmp.Or(v, &pb.Version{Revision: receipt.Revision}) // by the time of a retry, the version may have been trimmed from the history
	return itemOf(w.name, v), nil
}

// changesResponse builds the response to a write that returns a list of changes.
func changesResponse(rows *fsm.View, w write, receipt *pb.Receipt) (*pb.WriteResponse, error) {
	var list changeList
	if receipt.Edits > 0 {
		if err := eachChange(rows, w.id, receipt.Revision-1, receipt.Revision, list.add); err != nil {
			return nil, err
		}
	}
	return &pb.WriteResponse{Revision: receipt.Revision, Changes: list.changes, Total: receipt.Edits}, nil
}
