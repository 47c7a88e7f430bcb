package store

import (
	"context"
	"fmt"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/change"
)

// describe returns the draft as a plan for the audit log and for approvals.
func (d *draft) describe() (*change.Plan, error) {
	p := &change.Plan{Kind: change.Flag, Affects: d.affected, Basis: d.basis}
	for _, e := range d.commit.Edits {
		name := nameOf(e.Item)
		old := d.base.Get(name)
		if old == nil {
			old = &eval.Item{}
		}

		add := func(before, after string) {
			p.Edits = append(p.Edits, change.Edit{
				Noun: string(name.Kind), Name: d.commit.Set + "/" + name.Key, Revision: uint64(old.Revision), Before: before, After: after,
				Schema: auditSchema{},
			})
		}

		// A kill that turns the feature off needs no approval. Clearing Affects is what exempts it.
		if d.commit.Isolation != pb.Isolation_ISOLATION_KILL {
			add(old.JSON, e.Definition)
		} else if switchesOff(old, e.KilledVariant) {
			p.Affects = nil
		}

		if old.Killed != e.KilledVariant {
			add(killState(old.Killed), killState(e.KilledVariant))
		}
	}

	return p, nil
}

// switchesOff reports whether killing a flag with the given variant turns the feature off. A kill that serves any other
// variant could turn the feature on, so it is not exempt from approval.
func switchesOff(flag *eval.Item, variant string) bool {
	return variant != "" && (variant == flag.OffVariant() || (flag.OffVariant() == "" && flag.Killed == ""))
}

// killState encodes a kill state as JSON, so that it can be diffed like a definition.
func killState(variant string) string { return change.JSON(&pb.Item{KilledVariant: variant}) }

// affectedKeys returns the keys of the edited flags, and of those that depend on an edited item.
func (d *draft) affectedKeys() []string {
	var edited []eval.Name
	for _, e := range d.commit.Edits {
		edited = append(edited, nameOf(e.Item))
	}
	return d.base.AffectedFlags(edited)
}

// affected implements change.Plan.Affects.
func (d *draft) affected() (flags []string) {
	for _, key := range d.affectedKeys() {
		flags = append(flags, d.commit.Set+"/"+key)
	}
	return flags
}

// basis implements change.Plan.Basis. It lists the revisions of the items that the new definitions depend on. Those items might
// have no approval policy of their own, so they could change while this change awaits approval.
func (d *draft) basis() string {
	var used []eval.Name
	for _, item := range d.written {
		used = append(used, item.Uses()...)
	}

	var b strings.Builder
	eval.Reachable(used, func(name eval.Name) []eval.Name {
		item := d.base.Get(name)
		if item == nil {
			return nil
		}
		fmt.Fprintln(&b, storedName(name), item.Revision)
		return item.Uses()
	})

	return b.String()
}

func appendFlags(names []string, id string, set *eval.Set) []string {
	for flag := range set.All(eval.Flag, "") {
		names = append(names, id+"/"+flag.Key)
	}
	return names
}

// describeSplit returns one plan for all the commits of SetSplit.
func (s *Store) describeSplit(ctx context.Context, req *pb.SetSplitRequest) (*change.Plan, error) {
	template := ID{Project: req.Project}
	if _, err := s.Current(ctx, template); err != nil {
		return nil, err
	}

	var flags []string
	p := &change.Plan{Kind: change.Flag, Affects: func() []string { return flags }}
	for _, id := range append([]ID{template}, s.IDs()...) {
		if set := s.published(id).set; id.Project == req.Project && splitOf(set) != req.Split {
			flags = appendFlags(flags, id.String(), set)
			p.Edits = append(p.Edits, change.Edit{
				Noun: string(eval.Settings), Name: id.String(),
				Before: change.JSON(settings{Split: splitOf(set)}), After: change.JSON(settings{Split: req.Split}), Schema: auditSchema{},
			})
		}
	}

	return p, nil
}
