package restore

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// typesWithBlobs returns the state machines that can have objects in a bucket.
func (s *service) typesWithBlobs() []fsm.Type {
	states, _ := serve.StateMachines(s.Types)
	return slices.DeleteFunc(states, func(t fsm.Type) bool { return !machine.UsedBy(&t) })
}

func checkSource(source *pb.ObjectSource) error {
	if err := cmp.Or(serve.CheckText("folder", source.GetFolder()), serve.CheckText("bucket", source.GetBucket()), serve.CheckText("via", source.GetVia())); err != nil {
		return err
	}
	if err := (&blobs.Flags{Bucket: source.GetBucket()}).Check(); err != nil {
		return serve.Invalidf("%v", err)
	}
	return nil
}

func (s *service) checkObjects(ctx context.Context, req *pb.CheckObjectsRequest) (*pb.CheckObjectsResponse, error) {
	if !slices.ContainsFunc(s.typesWithBlobs(), func(t fsm.Type) bool { return t.Name == req.Type }) {
		return nil, serve.Invalidf("the data type %.64q has no objects", req.Type)
	}
	isMalformed := func(o *pb.StoredObject) bool { return len(o.Id) != machine.IDSize || o.Size == 0 }
	if len(req.Objects) > blobs.MaxCheckBatch || slices.ContainsFunc(req.Objects, isMalformed) {
		return nil, serve.Invalidf("send at most %d objects, each with an id of %d bytes and a size", blobs.MaxCheckBatch, machine.IDSize)
	}
	if err := checkSource(req.Source); err != nil {
		return nil, err
	}

	// The errors below are reported as conflicts so that the restore client does not retry them: the S3 client has already retried, and
	// the restore client may want to try another bucket instead.
	dir := blobs.Dir{Bucket: req.Source.GetBucket(), Folder: req.Source.GetFolder(), Type: req.Type}
	if dir.Bucket != "" && !serve.AllHaveLevel(s.Node, fsm.IsolationLevel) {
		return nil, serve.Errorf(serve.Conflict, "the cluster can read only its own --bucket until its upgrade is final")
	}
	missing, err := s.buckets.Check(ctx, dir, req.Objects, s.Cipher)
	if err != nil {
		return nil, serve.Errorf(serve.Conflict, "%v", err)
	}
	return &pb.CheckObjectsResponse{Missing: missing}, nil
}

// takeOver implements TakeOverObjects.
func (s *service) takeOver(ctx context.Context, req *pb.TakeOverObjectsRequest) (*pb.TakeOverObjectsResponse, error) {
	if err := serve.AwaitCatalog(ctx, s.Node); err != nil {
		return nil, err
	}
	state, err := serve.ReadRestore(s.Node)
	if err != nil {
		return nil, err
	}
	if state.Phase != fsm.Idle {
		return nil, serve.Errorf(serve.Conflict, "the restore is unfinished: wait for it, or run it again")
	}

	resp := &pb.TakeOverObjectsResponse{}
	for _, t := range s.typesWithBlobs() {
		layout, err := blobs.LayoutOf(s.Node, t.ID, t.Name)
		if err != nil {
			return nil, err
		}

		taken, err := s.buckets.TakeOver(ctx, s.Node, layout, req)
		if err != nil {
			return nil, serve.Errorf(serve.Conflict, "%v: check the nodes' AWS_ variables, and repeat the request", err)
		}

		resp.Folders = append(resp.Folders, taken.Folders...)
		resp.Skipped = append(resp.Skipped, taken.Skipped...)
	}
	return resp, nil
}
