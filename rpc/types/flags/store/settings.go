package store

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// settings is the definition of the item of kind eval.Settings.
type settings struct {
	Split    string          `json:"split,omitempty"`
	Metadata json.RawMessage `json:"metadata,omitempty"`
}

func settingsOf(item *eval.Item) (s settings) {
	if item != nil {
		_ = json.Unmarshal([]byte(item.JSON), &s) // package eval has validated it
	}
	return s
}

// configure updates the settings with the fields that are set in next. If prune is true and next has no metadata, the existing
// metadata is removed. The split (the hashing scheme for percentage splits) is never pruned, because changing it reassigns users to
// other variants.
func (d *draft) configure(next settings, prune bool) error {
	old := settingsOf(d.settings)
	next.Split = cmp.Or(next.Split, old.Split)
	if next.Metadata == nil && !prune {
		next.Metadata = old.Metadata
	}
	if cmp.Or(next.Split, eval.CurrentSplit) == cmp.Or(old.Split, eval.CurrentSplit) && bytes.Equal(next.Metadata, old.Metadata) {
		return nil
	}

	text, err := json.Marshal(next)
	if err != nil {
		return err
	}

	item, err := eval.Parse(eval.Name{Kind: eval.Settings}, text)
	if err == nil {
		d.put(item, "", "")
	}
	return invalid(err)
}

// SetSplit sets the hashing scheme for the percentage splits of a project. It updates the environments one at a time, so a
// call that fails must be retried.
func (s *Store) SetSplit(ctx context.Context, req *pb.SetSplitRequest) (*pb.ListSetsResponse, error) {
	if err := checkName("project", req.Project); err != nil {
		return nil, err
	}
	if splits := []string{eval.CurrentSplit, eval.OlderSplit, eval.OlderSplitEverywhere}; !slices.Contains(splits, req.Split) {
		return nil, serve.Invalidf("split %.40q: use one of %s", req.Split, strings.Join(splits, ", "))
	}
	if err := change.Announce(ctx, func() (*change.Plan, error) { return s.describeSplit(ctx, req) }); err != nil {
		return nil, err
	}

	// Announce has already submitted the whole change for auditing and approval, so the individual commits skip both.
	ctx = change.WithReview(ctx, nil)

	// Update the project's template (see ID.template) first, so that no new environment is created with the previous split.
	template := ID{Project: req.Project}
	w := write{id: template, request: req, plan: func(d *draft) error { return d.configure(settings{Split: req.Split}, false) }}
	if _, err := execute(ctx, s, w, changesResponse); err != nil {
		return nil, err
	}

	// Copy the split from the template instead of the request, so that concurrent calls converge on the same value.
	w.plan = func(d *draft) error {
		set := s.published(template).set
		d.commit.Parent = template.String()
		d.commit.ParentRevision = set.Revision()
		return d.configure(settings{Split: splitOf(set)}, false)
	}

	for _, w.id = range s.IDs() {
		if w.id.Project != req.Project {
			continue
		}
		if _, err := execute(ctx, s, w, changesResponse); err != nil {
			return nil, serve.Errorf(serve.OutcomeUnknown, "the split of %s may be unchanged: repeat the request: %v", w.id, err)
		}
	}
	return s.listSets(ctx, req.Project, "", ID{}, maxSets), nil
}

// splitOf returns the hashing scheme that a set uses for percentage splits.
func splitOf(set *eval.Set) string {
	return cmp.Or(settingsOf(set.Get(eval.Name{Kind: eval.Settings})).Split, eval.CurrentSplit)
}
