package files

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// planSearch validates a list request and converts it to a shard query. user is the ticket's user, or "" for other credentials.
func (s *service) planSearch(ctx context.Context, req *pb.ListFilesRequest, user string) (*state.Search, error) {
	var c check.Fields
	_, err := s.spaces.Find(ctx, req.Space)
	c.Add(err)

	size, err := serve.PageSize(req.PageSize)
	c.Add(err)

	search := &state.Search{
		Space: req.Space, Owner: c.Text("owner", cmp.Or(req.Owner, user)), Tag: c.Text("tag", req.Tag), Word: strings.ToLower(c.Text("word", req.Word)),
		Sha256: store.ParseDigest(&c, req.Sha256), Limit: uint32(size),
		Name: machine.FoldName(req.Name), NameContains: machine.FoldName(req.NameContains),
	}

	c.Add(cmp.Or(store.CheckName(req.Name), store.CheckName(req.NameContains)))
	if req.Name+req.NameContains != "" && !serve.AllHaveLevel(s.node, machine.OwnersLevel) { // an older node would ignore the filter
		c.Add(fmt.Errorf("%w: searching by name", fsm.ErrTooNew))
	}

	if user != "" && search.Owner != user {
		c.Add(serve.Errorf(serve.PermissionDenied, "a ticket can only list the files of its own user"))
	}

	if req.Type != "" {
		normal, err := space.NormalizeType(req.Type)
		c.Add(err)
		search.Type = strings.TrimSuffix(normal, "*")
	}

	search.After, err = parsePageToken(req.PageToken)
	c.Add(err)
	return search, c.Err
}

func parsePageToken(token string) ([]byte, error) {
	cursor, err := base64.RawURLEncoding.DecodeString(token)
	if token != "" && (err != nil || len(cursor) != machine.CursorSize) {
		return nil, serve.ErrPageToken
	}
	return cursor, nil
}

func (s *service) list(ctx context.Context, req *pb.ListFilesRequest) (*pb.ListFilesResponse, error) {
	user := secret.HolderOf(access.From(ctx)).User
	search, err := s.planSearch(ctx, req, user)
	if err != nil {
		return nil, err
	}

	page, err := s.search(ctx, search)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListFilesResponse{NextPageToken: base64.RawURLEncoding.EncodeToString(page.Last)}
	for _, f := range page.Files {
		resp.Files = append(resp.Files, s.show(f, user))
	}
	return resp, nil
}

// search returns one page of the matching files of all shards.
func (s *service) search(ctx context.Context, search *state.Search) (*state.Found, error) {
	page, query := &state.Found{}, store.Call(machine.OpSearch, search)
	err := serve.EachPage(ctx, s.node, query, func(c fsm.Call) fsm.Call { return c }, func(_ uint32, result []byte) (fsm.Call, bool, error) {
		var found state.Found
		if err := found.UnmarshalVT(result); err != nil {
			return query, false, err
		}
		merge(page, &found, int(search.Limit))
		return query, false, nil
	})
	return page, err
}

// merge merges one shard's results into page. The page ends at the earliest cursor at which any shard stopped scanning, so that the
// next page skips no files.
func merge(page, found *state.Found, limit int) {
	if len(found.Last) > 0 && (len(page.Last) == 0 || bytes.Compare(found.Last, page.Last) < 0) {
		page.Last = found.Last
	}

	all := append(page.Files, found.Files...)
	slices.SortFunc(all, func(a, b *state.File) int { return bytes.Compare(machine.CursorOf(a), machine.CursorOf(b)) })

	page.Files = nil
	size := 0
	for i, f := range all {
		if len(page.Last) > 0 && bytes.Compare(machine.CursorOf(f), page.Last) > 0 {
			return
		}

		// Use only a quarter of the response size limit, because a FileInfo with its URLs is larger than the stored row.
		if i == limit || size >= serve.MaxPageBytes/4 {
			page.Last = machine.CursorOf(all[i-1])
			return
		}

		page.Files = append(page.Files, f)
		size += f.SizeVT()
	}
}

func (s *service) usage(ctx context.Context, req *pb.FileSpaceRequest) (*pb.FileUsage, error) {
	settings, err := s.spaces.Find(ctx, req.Space)
	if err != nil {
		return nil, err
	}

	sum, err := s.store.Usage(ctx, req.Space, machine.DaysKept)
	if err != nil {
		return nil, err
	}

	resp := &pb.FileUsage{Uploading: sum.Uploading, UsedBytes: sum.UsedBytes(), QuotaBytes: s.spaces.QuotaOf(settings), PendingDeletionBytes: sum.PendingBytes}
	for _, t := range sum.Types {
		resp.Files += t.Files
		resp.Bytes += t.Bytes
		resp.Types = append(resp.Types, &pb.FileTypeUsage{Type: t.ContentType, Files: t.Files, Bytes: t.Bytes})
	}

	slices.SortFunc(resp.Types, func(a, b *pb.FileTypeUsage) int {
		return cmp.Or(cmp.Compare(b.Bytes, a.Bytes), strings.Compare(a.Type, b.Type))
	})

	for _, number := range slices.Sorted(maps.Keys(sum.Days)) {
		d, date := sum.Days[number], time.UnixMilli(int64(number)*machine.Day).UTC().Format(time.DateOnly)
		resp.Days = append(resp.Days, &pb.FileDay{Day: date, Started: d.Started, Finished: d.Finished, Bytes: d.Bytes})
	}
	return resp, nil
}

func (s *service) ownerUsage(ctx context.Context, req *pb.FileOwnerRequest) (*pb.FileOwnerUsage, error) {
	if err := check.UserID("owner", req.Owner); err != nil {
		return nil, err
	}
	if user := secret.HolderOf(access.From(ctx)).User; user != "" && user != req.Owner {
		return nil, serve.Errorf(serve.PermissionDenied, "a ticket can only read the usage of its own user")
	}

	settings, err := s.spaces.Find(ctx, req.Space)
	if err != nil {
		return nil, err
	}

	sum, err := s.store.OwnerUsage(ctx, req.Space, req.Owner)
	if err != nil {
		return nil, err
	}

	return &pb.FileOwnerUsage{
		Files: sum.Files, Bytes: sum.Bytes, Uploading: sum.Uploading,
		UsedBytes: sum.Bytes + sum.UploadingBytes, QuotaBytes: settings.GetOwnerQuotaBytes(),
	}, nil
}

func (s *service) deleteSpace(ctx context.Context, req *pb.DeleteFileSpaceRequest) (*pb.FileDeletion, error) {
	return &pb.FileDeletion{}, s.spaces.Delete(ctx, req, func(settings *pb.FileSpace) error {
		switch used, err := s.store.Usage(ctx, req.Space, 0); {
		case err != nil:
			return err
		case len(used.Types) > 0 || used.Uploading > 0:
			return serve.Errorf(serve.Conflict, "the space has files or unfinished uploads: delete them first")
		case used.Notices > 0 && settings.GetWebhookUrl() != "":
			return serve.Errorf(serve.Conflict, "the webhook of the space has yet to get %d events: wait, or empty its webhook_url to drop them", used.Notices)
		}
		return nil
	})
}
