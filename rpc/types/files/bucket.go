package files

import (
	"context"
	"encoding/base64"
	"encoding/binary"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// putSpace implements PutSpace. It first tries a new storage class on the bucket, because a wrong one would fail every upload.
func (s *service) putSpace(ctx context.Context, req *pb.FileSpace) (*pb.FileSpace, error) {
	class := req.GetStorageClass()
	isWellFormed := space.CheckLabel("storage_class", class) == nil
	if isWellFormed && class != s.spaces.Of(req.Space).GetStorageClass() {
		if err := s.store.CheckStorageClass(ctx, class); err != nil {
			if serve.KindOf(err) == serve.Invalid {
				return nil, err
			}
			serve.Warnf(ctx, "storage_class could not be verified, because the bucket is unavailable: try an upload later")
		}
	}

	return s.spaces.Put(ctx, req)
}

// scrubPosition is the content of a page token of ListDamagedFiles. The zero value is the start of the space.
type scrubPosition struct {
	cursor   []byte // of the last file that was checked, completely or in part
	resumeAt int64  // the result of store.Scrub.Add for that file
}

func parseScrubPosition(token string) (scrubPosition, error) {
	if token == "" {
		return scrubPosition{}, nil
	}

	data, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(data) != machine.CursorSize+8 {
		return scrubPosition{}, serve.ErrPageToken
	}

	p := scrubPosition{cursor: data[:machine.CursorSize], resumeAt: int64(binary.BigEndian.Uint64(data[machine.CursorSize:]))}
	if p.resumeAt < 0 {
		return scrubPosition{}, serve.ErrPageToken
	}
	return p, nil
}

// token returns the page token, which is empty if there is no cursor.
func (p scrubPosition) token() string {
	if len(p.cursor) == 0 {
		return ""
	}
	return base64.RawURLEncoding.EncodeToString(binary.BigEndian.AppendUint64(slices.Clone(p.cursor), uint64(p.resumeAt)))
}

// listDamaged implements ListDamagedFiles. Each page is one store.Scrub, so a large file can span many pages.
func (s *service) listDamaged(ctx context.Context, req *pb.ListDamagedFilesRequest) (*pb.ListFilesResponse, error) {
	if _, err := s.spaces.Find(ctx, req.Space); err != nil {
		return nil, err
	}
	from, err := parseScrubPosition(req.PageToken)
	if err != nil {
		return nil, err
	}
	page, err := s.filesToScrub(ctx, req.Space, from)
	if err != nil {
		return nil, err
	}

	scrub := s.store.NewScrub(req.Full)
	next := scrubPosition{cursor: page.Last}
	var last *state.File // the file at which the batch filled up
	for _, f := range page.Files {
		if !machine.IsComplete(f) {
			continue
		}

		resumeAt, err := scrub.Add(ctx, f, from.resumeAt)
		if err != nil && serve.KindOf(err) != serve.NotFound { // NotFound: the file was deleted meanwhile
			return nil, err
		}
		if scrub.IsFull() {
			last = f
			next = scrubPosition{cursor: machine.CursorOf(f), resumeAt: resumeAt}
			break
		}
	}

	damaged, err := scrub.Run(ctx)
	if err != nil {
		return nil, err
	}

	// Skip the rest of a damaged file, so that it is listed only once.
	if slices.Contains(damaged, last) {
		next.resumeAt = 0
	}

	resp := &pb.ListFilesResponse{NextPageToken: next.token()}
	for _, f := range damaged {
		resp.Files = append(resp.Files, s.show(f, ""))
	}
	return resp, nil
}

// filesToScrub returns the files that follow a position. If the position is inside a file, it returns only that file.
func (s *service) filesToScrub(ctx context.Context, spaceName string, from scrubPosition) (*state.Found, error) {
	if from.resumeAt == 0 {
		return s.search(ctx, &state.Search{Space: spaceName, After: from.cursor, Limit: store.MaxScrubReads})
	}

	page := &state.Found{Last: from.cursor}
	f, err := s.store.Find(ctx, from.cursor[machine.CursorSize-machine.IDSize:])
	if err != nil {
		if serve.KindOf(err) == serve.NotFound {
			return page, nil
		}
		return nil, err
	}

	// Page tokens are not signed, so a forged one can name a file of another tenant.
	if f.Space == spaceName {
		page.Files = []*state.File{f}
	}
	return page, nil
}
