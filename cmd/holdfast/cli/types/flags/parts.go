package flags

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

const (
	// maxDocumentBytes is the size of the largest document that is sent in one request. It leaves 16 KiB of the 4 MiB request
	// limit for the other fields.
	maxDocumentBytes = 4<<20 - 16<<10
	// partBytes is the target size of a part, which is one of the requests that a larger document is split into. Parts are small so
	// that they do not block other writers.
	partBytes = 512 << 10
	// maxListedChanges limits the changes that are listed in the combined response.
	maxListedChanges = 100
)

// plan lists the writes that apply a document. They are ordered so that no intermediate revision has a dangling reference.
type plan struct {
	kept        []eval.Name // killed flags, which pruning does not delete
	base        *eval.Set   // the flag set before the writes
	settings    *eval.Item  // nil if the document has no settings
	put, remove []*eval.Item
}

// applyInParts applies a document that is too large for one request. It validates the whole document locally and then writes
// it in several requests, so unlike Apply it is not atomic.
func (s *scope) applyInParts(ctx context.Context, f pb.FlagsClient, req *pb.ApplyRequest) (*pb.WriteResponse, error) {
	base, err := s.fetchSet(ctx, f)
	if err != nil {
		return nil, err
	}
	if req.Revision != nil && *req.Revision != base.Revision() {
		return nil, fmt.Errorf("%w: the set has revision %d, not %d", client.ErrConflict, base.Revision(), *req.Revision)
	}

	p, err := newPlan(base, []byte(req.Document), req.Prune)
	if err != nil {
		return nil, err
	}

	for _, name := range p.kept {
		s.Warnf("prune keeps %s until its kill is lifted", name)
	}

	w := &partWriter{f, req, &pb.WriteResponse{Revision: base.Revision()}}
	if p.settings != nil { // always send settings: the server merges them, so only it knows whether they change
		if err := w.put(ctx, p.settings); err != nil {
			return nil, err
		}
	}

	if req.DryRun {
		w.add(p.changes())
		return w.combined, nil
	}

	progress := s.Progress("writing", int64(len(p.put)+len(p.remove)))
	defer progress.Done()

	switch err := w.write(ctx, p, progress.Add); {
	case errors.Is(err, client.ErrInvalid): // do not wrap err: its line number refers to the part, not to the file
		return nil, fmt.Errorf("a part was rejected after %d changes: %s", w.combined.Total, positionPattern.ReplaceAllString(err.Error(), ""))
	case err != nil:
		return nil, fmt.Errorf("%w (%d changes were written; run the command again for the others)", err, w.combined.Total)
	}
	return w.combined, nil
}

// fetchSet downloads the current flag set. A set that does not exist is returned as an empty set.
func (s *scope) fetchSet(ctx context.Context, f pb.FlagsClient) (*eval.Set, error) {
	resp, err := f.Export(ctx, scoped(s, &pb.ExportRequest{}))
	if errors.Is(err, client.ErrNotFound) {
		return setOf(0, nil), nil
	}
	if err != nil {
		return nil, err
	}

	items, err := eval.ParseDocument([]byte(resp.Document))
	if err != nil { // do not wrap err, or it would be reported as an error in the user's file
		return nil, errors.New("cannot read the cluster's flags; use the version of its nodes: " + err.Error())
	}
	return setOf(resp.Revision, items), nil
}

func setOf(revision uint32, items []*eval.Item) *eval.Set {
	return (*eval.Set)(nil).With(revision, items, nil)
}

// newPlan computes the writes that apply document to base, and validates the resulting set.
func newPlan(base *eval.Set, document []byte, prune bool) (*plan, error) {
	items, err := eval.ParseDocument(document)
	if err != nil {
		return nil, err
	}

	p := &plan{base: base}
	inDocument := make(map[eval.Name]bool)
	var written, removed []eval.Name
	for _, item := range items {
		inDocument[item.Name] = true
		old := base.Get(item.Name)
		if old != nil {
			item.Killed = old.Killed
		}

		if item.Kind == eval.Settings {
			p.settings = item
		} else if old == nil || old.JSON != item.JSON {
			written = append(written, item.Name)
		}
	}

	if prune {
		var gone []*eval.Item
		gone, p.kept = base.Prunable(func(name eval.Name) bool { return inDocument[name] })
		for _, item := range gone {
			removed = append(removed, item.Name)
		}
	}

	result := base.With(0, items, removed)
	err = result.Check(slices.Concat(written, removed))
	for _, name := range written {
		err = cmp.Or(err, result.Get(name).Lint())
	}

	if err != nil {
		if e, ok := errors.AsType[*eval.Error](err); ok {
			e.LocateInDocument(document)
		}
		return nil, err
	}

	// Write dependencies before their dependents, and delete in the opposite order.
	p.put, p.remove = dependenciesFirst(result, written), dependenciesFirst(base, removed)
	slices.Reverse(p.remove)
	return p, nil
}

// dependenciesFirst sorts the named items topologically: each comes after its dependencies.
func dependenciesFirst(set *eval.Set, names []eval.Name) (sorted []*eval.Item) {
	wanted := make(map[eval.Name]bool)
	seen := make(map[eval.Name]bool)
	for _, name := range names {
		wanted[name] = true
	}

	var visit func([]eval.Name)
	visit = func(names []eval.Name) {
		for _, name := range names {
			if item := set.Get(name); item != nil && !seen[name] {
				seen[name] = true
				visit(item.Uses())
				if wanted[name] {
					sorted = append(sorted, item)
				}
			}
		}
	}

	visit(names)
	return sorted
}

// changes returns the result of a dry run.
func (p *plan) changes() *pb.WriteResponse {
	resp := &pb.WriteResponse{Revision: p.base.Revision(), Total: uint32(len(p.put) + len(p.remove))}
	for i, item := range slices.Concat(p.remove, p.put) {
		action := "update"
		if i < len(p.remove) {
			action = "delete"
		} else if p.base.Get(item.Name) == nil {
			action = "create"
		}
		resp.Changes = append(resp.Changes, &pb.Change{Kind: string(item.Kind), Key: item.Key, Action: action})
	}
	return resp
}

// partWriter executes a plan as a series of requests, and combines their responses.
type partWriter struct {
	flags    pb.FlagsClient
	req      *pb.ApplyRequest
	combined *pb.WriteResponse // the combined response so far
}

// write sends the puts in parts of about partBytes, and then the deletions one by one. After each request, it calls onProgress
// with the number of items in that request.
func (w *partWriter) write(ctx context.Context, p *plan, onProgress func(int64)) error {
	for rest := p.put; len(rest) > 0; {
		n := 0
		for size := 0; n < len(rest) && size < partBytes; n++ {
			size += len(rest[n].Key) + len(rest[n].JSON)
		}

		if err := w.put(ctx, rest[:n]...); err != nil {
			return err
		}

		rest = rest[n:]
		onProgress(int64(n))
	}

	for _, item := range p.remove {
		remove := w.flags.Delete
		if item.Kind == eval.Segment {
			remove = w.flags.DeleteSegment
		}

		resp, err := remove(ctx, &pb.DeleteRequest{Project: w.req.Project, Env: w.req.Env, Key: item.Key, Reason: w.req.Reason})
		if err != nil {
			return err
		}

		w.add(resp)
		onProgress(1)
	}

	return nil
}

// put writes one part. If the user gave an expected revision, each part expects the revision that the previous part created.
func (w *partWriter) put(ctx context.Context, items ...*eval.Item) error {
	req := &pb.ApplyRequest{
		Project: w.req.Project, Env: w.req.Env,
		Document: string(setOf(0, items).Document()), Reason: w.req.Reason, DryRun: w.req.DryRun,
	}
	if w.req.Revision != nil {
		req.Revision = &w.combined.Revision
	}

	resp, err := w.flags.Apply(ctx, req)
	if err == nil {
		w.add(resp)
	}
	return err
}

func (w *partWriter) add(resp *pb.WriteResponse) {
	w.combined.Revision = resp.Revision
	w.combined.Total += resp.Total
	w.combined.Changes = append(w.combined.Changes, resp.Changes[:min(len(resp.Changes), maxListedChanges-len(w.combined.Changes))]...)
}
