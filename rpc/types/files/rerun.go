package files

import (
	"cmp"
	"context"
	"encoding/base64"
	"slices"
	"sync/atomic"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// rerunConcurrency is the number of commands that one RerunSpaceStep call has in flight.
const rerunConcurrency = 16

// rerunStep implements RerunStep.
func (s *service) rerunStep(ctx context.Context, req *pb.RerunFileStepRequest) (*pb.FileInfo, error) {
	ref, err := refTo(req.FileId, access.From(ctx), serve.Admin)
	if err := cmp.Or(err, space.CheckLabel("name", req.Name)); err != nil {
		return nil, err
	}

	f, err := store.Do[state.File](ctx, s.node, machine.OpFile, ref)
	if err != nil {
		return nil, err
	}
	settings, err := s.spaces.Find(ctx, f.Space)
	if err != nil {
		return nil, err
	}
	if machine.StepOf(f, req.Name) == nil && !slices.Contains(settings.Steps, req.Name) {
		return nil, serve.Errorf(serve.NotFound, "neither the file nor its space has the step %s: add it to the space first", req.Name)
	}

	// The command is deduplicated, so that a retry does not invalidate the run that the first attempt has started.
	call := store.Call(machine.OpRerun, &state.Rerun{Ref: ref, Step: store.NewStep(settings, req.Name, f.ContentType)})
	f, err = calls.DoOnce[state.File](ctx, s.node, serve.StepCaller(ctx, s.node, "rerun"), 1, blobs.SlotOf(f.Id), call)
	if err != nil {
		return nil, err
	}
	return s.show(f, ""), nil
}

// rerunSpaceStep implements RerunSpaceStep. Each file gets its own command, so that other commands can run in between.
//
// These commands are not deduplicated, because a large space would need an idempotency record for each of its files. Retrying an
// interrupted call may therefore restart the step for some files, which only repeats work.
func (s *service) rerunSpaceStep(ctx context.Context, req *pb.RerunSpaceStepRequest) (*pb.RerunSpaceStepResponse, error) {
	search, err := s.planSearch(ctx, &pb.ListFilesRequest{Space: req.Space, PageSize: req.PageSize, PageToken: req.PageToken}, "")
	if err := cmp.Or(err, space.CheckLabel("name", req.Name)); err != nil {
		return nil, err
	}
	settings := s.spaces.Of(req.Space)
	if !slices.Contains(settings.Steps, req.Name) {
		return nil, serve.Errorf(serve.NotFound, "the space has no step %s: add it to the space first", req.Name)
	}

	page, err := s.search(ctx, search)
	if err != nil {
		return nil, err
	}

	var started atomic.Uint32
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(rerunConcurrency)
	for _, f := range page.Files {
		if req.OnlyIncomplete && !isIncomplete(f, req.Name) {
			continue
		}

		group.Go(func() error {
			step := store.NewStep(settings, req.Name, f.ContentType)
			_, err := store.Do[state.File](ctx, s.node, machine.OpRerun, &state.Rerun{Ref: &state.Ref{File: f.Id}, Step: step})
			if code := serve.CodeOf(err); code == fsm.NotFound || code == fsm.Conflict { // the file is gone, incomplete or rejected
				return nil
			}

			if isPending(step) {
				started.Add(1)
			}
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}

	return &pb.RerunSpaceStepResponse{
		Examined: uint32(len(page.Files)), Started: started.Load(), NextPageToken: base64.RawURLEncoding.EncodeToString(page.Last),
	}, nil
}

// isIncomplete reports whether a file lacks the named step, or the step has ended without processing the file.
func isIncomplete(f *state.File, name string) bool {
	step := machine.StepOf(f, name)
	switch {
	case step == nil, step.State == pb.Failed, step.State == pb.Skipped:
		return true
	case name == pb.Scan:
		return !isPending(step) && f.Scan == pb.Unscanned
	}
	return false
}
