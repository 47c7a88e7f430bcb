package restore

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// maxListedWork is the maximum number of paused work items that GetRestore returns for each data type.
const maxListedWork = 100

// delivers reports whether a data type makes outbound deliveries, which a restore pauses until ResumeDeliveries.
func (s *service) delivers(t *serve.Type) bool {
	return s.Table.ServiceOf(t.Area).PausedWork != nil && !t.PausesOnRestore
}

// heldWork lists the pending work of the data types that a restore has paused.
func (s *service) heldWork(ctx context.Context, state *fsm.Restore) (held []*pb.HeldType) {
	for _, t := range s.Types.DataTypes() {
		listWork := s.Table.ServiceOf(t.Area).PausedWork
		entry, restored := state.ForType(t.ID())
		mayBePaused := entry.Held || (restored && t.PausesOnRestore)
		if listWork == nil || !mayBePaused || state.IsFenced(t.ID()) {
			continue
		}

		work, err := listWork(ctx)
		if len(work) > 0 || err != nil || s.delivers(&t) {
			held = append(held, summarize(string(t.Area), work, err))
		}
	}

	return held
}

// summarize returns the totals of a type's paused work, and the maxListedWork items that are due first. listErr is the error from listing
// the work, if any.
func summarize(name string, work []serve.PausedWork, listErr error) *pb.HeldType {
	held := &pb.HeldType{Type: name, Total: uint32(len(work))}
	if listErr != nil {
		held.Error = listErr.Error()
	}

	slices.SortStableFunc(work, func(a, b serve.PausedWork) int { return cmp.Compare(a.Due, b.Due) })
	for i, w := range work {
		if w.Waiting != nil {
			held.Waiting += *w.Waiting
		}
		if i < maxListedWork {
			held.Work = append(held.Work, &pb.HeldWork{Kind: w.Kind, Name: w.Name, Waiting: w.Waiting, DueAt: serve.Timestamp(w.Due)})
		}
	}
	return held
}

// resume implements ResumeDeliveries.
func (s *service) resume(ctx context.Context, req *pb.ResumeDeliveriesRequest) (*pb.RestoreStatus, error) {
	chosen, err := s.Types.BackupParts().IDs(req.Types)
	if err != nil {
		return nil, serve.Invalidf("%v", err)
	}
	dropBefore, err := s.cutoff(req)
	if err != nil {
		return nil, err
	}

	state, err := s.runInGroup(ctx, serve.CatalogGroup, fsm.OpInspect, fsm.Restore{})
	if err != nil {
		return nil, err
	}
	command := s.perType(fsm.Restore{}, &state)
	if !command.PerType && (len(chosen) > 0 || dropBefore != 0) {
		return nil, fmt.Errorf("%w: resuming single types, and dropping what was due", fsm.ErrTooNew)
	}

	// Skip types that were already resumed, so that a repeated call does not drop work that has arrived since.
	for _, part := range s.Types.BackupParts() {
		entry, _ := state.ForType(part.ID)
		isChosen := len(chosen) == 0 || slices.Contains(chosen, part.ID)
		if command.PerType && entry.Held && isChosen {
			entry.Held = false
			entry.DropBefore = dropBefore
			command.Restored = append(command.Restored, entry)
		}
	}
	return s.statusOf(s.runInGroup(ctx, serve.CatalogGroup, fsm.OpResume, command))
}

// cutoff returns drop_due_before as a shard time, or 0.
func (s *service) cutoff(req *pb.ResumeDeliveriesRequest) (fsm.Time, error) {
	var c check.Fields
	cutoff := fsm.Time(c.Time("drop_due_before", req.DropDueBefore))
	now := s.Node.Now(serve.CatalogGroup)

	// A client that means "now" may have a clock that is slightly ahead.
	if cutoff > now+fsm.Time(maxSkew.Milliseconds()) {
		c.Failf("drop_due_before is in the future: use the time at which the old cluster stopped")
	}
	return min(cutoff, now), c.Err
}
