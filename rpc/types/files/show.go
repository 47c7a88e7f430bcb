package files

import (
	"encoding/hex"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
)

// refTo parses a file id, and returns a reference that carries the principal's access rights for role.
func refTo(id string, p *access.Principal, role access.Role) (*state.Ref, error) {
	if id == "" || len(id) > serve.MaxFieldBytes {
		return nil, serve.Invalidf("file_id must be the id of a file")
	}

	file, err := hex.DecodeString(id)
	if err != nil || len(file) != machine.IDSize {
		return nil, serve.Errorf(serve.NotFound, "there is no such file: an id has 32 hexadecimal digits")
	}
	return &state.Ref{File: file, Spaces: tenant.Of(p, role, Area).Patterns(), User: secret.HolderOf(p).User}, nil
}

func timestamp(ms int64) *timestamppb.Timestamp { return serve.Timestamp(fsm.Time(ms)) }

// scanOf returns a file's scan verdict, pb.Waiting if the scan is pending, or "" if the file has no scan step.
func scanOf(f *state.File) string {
	if f.Scan == "" && machine.StepOf(f, pb.Scan) != nil && f.Phase == state.Phase_FINISHED {
		return pb.Waiting
	}
	return f.Scan
}

// show converts a file's row to its API representation. user is the ticket's user, or "" for other credentials.
func (s *service) show(f *state.File, user string) *pb.FileInfo {
	settings := s.spaces.Of(f.Space)
	info := &pb.FileInfo{
		FileId: hex.EncodeToString(f.Id), Space: f.Space, Name: f.Name, Owner: f.Owner, Size: f.Size, Offset: f.Offset,
		Sha256: hex.EncodeToString(f.Sha256), ContentType: f.ContentType, State: machine.StateOf(f), Reason: f.Reason, Scan: scanOf(f),
		Metadata: make(map[string]string), Tags: f.Tags, Url: s.signer.ContentURL(settings, f.Id, ""),
		CreatedAt: timestamp(f.CreatedAt), ExpiresAt: timestamp(machine.ExpiryOf(f)), RetainUntil: timestamp(f.RetainUntil),
		ServedType: f.ServedType,
	}

	entries := f.Metadata
	for _, step := range f.Steps {
		info.Steps = append(info.Steps, &pb.FileStep{Name: step.Name, State: step.State, Reason: step.Reason, TaskId: step.Task, Run: step.Run})
		entries = slices.Concat(entries, step.Metadata)
	}

	for _, entry := range entries {
		info.Metadata[entry.Key] = entry.Value
	}

	for _, d := range f.Derived {
		info.Derived = append(info.Derived, s.showDerived(f, d))
	}

	// A ticket user who can read the file but does not own it must not see its other readers or its share links.
	if isOnlyReader := user != "" && user != f.Owner; isOnlyReader {
		return info
	}

	info.Readers = f.Readers
	shard, _ := serve.ShardAt(s.node, blobs.SlotOf(f.Id)) // cannot fail: the file was just read from this shard
	for _, share := range f.Shares {
		if machine.IsShareUsable(share, s.node.Now(shard)) {
			info.Shares = append(info.Shares, showShare(share))
		}
	}
	return info
}

// showDerived converts a derived file of f to its API representation.
func (s *service) showDerived(f *state.File, d *state.Derived) *pb.DerivedFile {
	return &pb.DerivedFile{Name: d.Name, Size: d.Size, ContentType: d.ContentType, Url: s.signer.ContentURL(s.spaces.Of(f.Space), f.Id, d.Name)}
}

func showShare(share *state.Share) *pb.FileShare {
	return &pb.FileShare{ShareId: hex.EncodeToString(share.Id), ExpiresAt: timestamp(share.ExpiresAt), MaxDownloads: share.MaxDownloads, Downloads: share.Downloads}
}
