package store

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// draft collects the edits of a write against one revision of a set. Each item may be edited once.
type draft struct {
	base *eval.Set
	// settings is the set's settings item, or nil. A new set inherits it from its project's template (see ID.template).
	settings *eval.Item
	commit   *pb.Commit
	written  []*eval.Item
	removed  []eval.Name
	warnings []string
}

// prepare plans and validates a write against the node's copy.
func (s *Store) prepare(ctx context.Context, w write) (*draft, error) {
	base := s.published(w.id).set
	settings := eval.Name{Kind: eval.Settings}
	c := &pb.Commit{Set: w.id.String(), Base: base.Revision()}
	d := &draft{base: base, settings: base.Get(settings), commit: c}

	// A new set inherits the settings of its project. The commit is stale if those change in the meantime.
	if c.Base == 0 {
		template := s.published(w.id.template()).set
		d.settings = template.Get(settings)
		c.Parent = w.id.template().String()
		c.ParentRevision = template.Revision()
	}

	if err := w.plan(d); err != nil {
		return nil, err
	}

	// A kill changes no definition, so it needs no validation and is not subject to caps.
	if c.Isolation == pb.Isolation_ISOLATION_KILL {
		return d, nil
	}

	// Store inherited settings with the first write. For an existing set they are unchanged, and put does nothing.
	writesSettings := slices.ContainsFunc(d.written, func(i *eval.Item) bool { return i.Name == settings })
	if d.settings != nil && len(c.Edits) > 0 && !writesSettings {
		d.put(d.settings, "", "")
	}

	slices.SortFunc(c.Edits, func(a, b *pb.Edit) int { return strings.Compare(a.Item, b.Item) })
	changed := make([]eval.Name, len(c.Edits))
	for i, e := range c.Edits {
		changed[i] = nameOf(e.Item)
	}

	// Validate the set as it would be after the write.
	next := base.With(c.Base+1, d.written, d.removed)
	if !serve.AllHaveLevel(s.node, fsm.RulesLevel) && splitOf(next) == eval.OlderSplitEverywhere {
		return nil, fmt.Errorf("%w: the split %s", fsm.ErrTooNew, eval.OlderSplitEverywhere)
	}

	if err := s.checkCaps(ctx, base, next, int64(c.SizeVT())); err != nil {
		return nil, err
	}

	err := next.Check(changed)
	for _, item := range d.written {
		if err == nil {
			err = d.checkWritten(item)
		}
	}

	if e, ok := errors.AsType[*eval.Error](err); ok {
		w.addLineNumber(e)
	}
	if err != nil {
		return nil, invalid(err)
	}

	d.warnOfEffects(next)
	d.warnOfSkippedSteps(s.Now())
	for _, text := range d.warnings {
		serve.Warnf(ctx, "%s", text)
	}
	return d, nil
}

// checkWritten rejects a definition that fails Item.Lint, or that would bypass a kill by changing the value that the kill serves.
func (d *draft) checkWritten(item *eval.Item) error {
	if old := d.base.Get(item.Name); old != nil && old.ValueOf(old.Killed) != item.ValueOf(old.Killed) {
		return &eval.Error{Name: item.Name, Pointer: "/variants", Message: fmt.Sprintf("is killed, so the value of %.64q cannot change: lift the kill first", old.Killed)}
	}
	return item.Lint()
}

// addLineNumber adds a line number to a validation error, if the invalid text is part of the request.
func (w write) addLineNumber(e *eval.Error) {
	switch req := w.request.(type) {
	case *pb.ApplyRequest:
		e.LocateInDocument([]byte(req.Document))
	case *pb.PutRequest:
		if e.Name == w.name {
			e.Locate([]byte(req.Definition))
		}
	}
}

// invalid converts an error from package eval to an invalid-argument error. It returns nil for nil.
func invalid(err error) error {
	if err == nil {
		return nil
	}
	return serve.Invalidf("%v", err)
}

// checkRevision checks the expected revision of a compare-and-set. If want is nil, any revision matches. Revision 0 means that the item
// must not exist.
func (d *draft) checkRevision(name eval.Name, want *uint32) error {
	item := d.base.Get(name)
	switch {
	case want == nil, item == nil && *want == 0, item != nil && item.Revision == *want:
		return nil
	case item == nil:
		return fsm.Errorf(fsm.Conflict, "%s %q does not exist in %s, but revision %d was expected", name.Kind, name.Key, d.commit.Set, *want)
	}
	return fsm.Errorf(fsm.Conflict, "%s %q has revision %d, not %d: read it again", name.Kind, name.Key, item.Revision, *want)
}

// existing returns an item that must exist, and checks its revision.
func (d *draft) existing(name eval.Name, want *uint32) (*eval.Item, error) {
	item := d.base.Get(name)
	if item == nil {
		return nil, notFound(idOf(d.commit.Set), name)
	}
	return item, d.checkRevision(name, want)
}

// put adds an edit that writes a definition, unless the definition is unchanged. action is recorded in the history and
// defaults to "create" or "update". killed applies only to a new item; an existing item keeps its kill state.
func (d *draft) put(definition *eval.Item, action, killed string) {
	if old := d.base.Get(definition.Name); old != nil {
		if old.JSON == definition.JSON {
			return
		}
		action = cmp.Or(action, "update")
		killed = old.Killed
		d.raiseIsolation(old)
	}

	item := *definition
	item.Revision = d.base.Revision() + 1
	item.Killed = killed
	d.raiseIsolation(&item)
	d.written = append(d.written, &item)
	d.commit.Edits = append(d.commit.Edits, &pb.Edit{
		Item: storedName(item.Name), Definition: item.JSON, KilledVariant: killed, Action: cmp.Or(action, "create"),
	})
}

func (d *draft) remove(item *eval.Item) {
	d.raiseIsolation(item)
	d.removed = append(d.removed, item.Name)
	d.commit.Edits = append(d.commit.Edits, &pb.Edit{Item: storedName(item.Name), Action: "delete"})
}

// raiseIsolation makes the commit conflict with any concurrent write to the set if item has dependencies or dependents. This is
// needed because validating references reads items that the commit does not edit.
func (d *draft) raiseIsolation(item *eval.Item) {
	if d.commit.Isolation != pb.Isolation_ISOLATION_SET && (len(item.Uses()) > 0 || len(d.base.Dependents(item.Name)) > 0) {
		d.commit.Isolation = pb.Isolation_ISOLATION_SET
	}
}
