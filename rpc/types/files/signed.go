package files

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"net/http"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

const (
	// maxSignedURLs is the size of the largest page of ListFiles.
	maxSignedURLs = 1000
	// maxFilename is in bytes. File systems allow no more, and the name is a part of the URL.
	maxFilename = 255
)

// signURLs implements SignURLs. It reads no file, so its cost does not depend on the shards.
func (s *service) signURLs(ctx context.Context, req *pb.SignFileURLsRequest) (*pb.SignFileURLsResponse, error) {
	var c check.Fields
	checkSignRequest(&c, req)
	lifetime := c.Millis("expires_in", cmp.Or(req.ExpiresIn, hourSeconds), 1, maxTicketSeconds)
	contentType := parseServedType(&c, "content_type", req.ContentType)
	if c.Err != nil {
		return nil, c.Err
	}

	// An older node does not have the route of the URLs.
	if !serve.AllHaveLevel(s.node, fsm.FileReviewLevel) {
		return nil, fmt.Errorf("%w: signed URLs", fsm.ErrTooNew)
	}
	if _, err := s.spaces.Find(ctx, req.Space); err != nil {
		return nil, err
	}
	if err := s.signer.EnsureKey(ctx); err != nil {
		return nil, err
	}

	download := secret.Download{
		Space: req.Space, Derived: req.Derived, Disposition: req.Disposition, Filename: req.Filename, ContentType: contentType,
		Expires: stableExpiry(serve.Now(s.node), time.Duration(lifetime)*time.Millisecond),
	}
	resp := &pb.SignFileURLsResponse{ExpiresAt: timestamppb.New(download.Expires)}
	for _, id := range req.FileIds {
		download.FileID = id
		resp.Urls = append(resp.Urls, s.signer.DownloadURL(download))
	}
	return resp, nil
}

func checkSignRequest(c *check.Fields, req *pb.SignFileURLsRequest) {
	if len(req.FileIds) == 0 {
		c.Failf("file_ids must name at least one file")
	}
	c.AtMost("file_ids", len(req.FileIds), maxSignedURLs, "entries")
	for _, id := range req.FileIds {
		if file, err := hex.DecodeString(id); err != nil || len(file) != machine.IDSize {
			c.Failf("file_ids has %.64q: an id has 32 hexadecimal digits", id)
		}
	}

	if req.Derived != "" {
		c.Add(space.CheckLabel("derived", req.Derived))
	}
	if req.Disposition != "" {
		c.Add(check.OneOf("disposition is", req.Disposition, inline, attachment))
	}
	c.AtMost("filename", len(req.Filename), maxFilename, "bytes")
	c.Add(store.CheckName(req.Filename))
}

// stableExpiry rounds now plus lifetime up to a multiple of a quarter of the lifetime, in whole seconds. All nodes then sign the same
// URL throughout that window, so a browser finds it in its cache when a page is reloaded.
func stableExpiry(now time.Time, lifetime time.Duration) time.Time {
	window := max((lifetime / 4).Truncate(time.Second), time.Second)
	return now.Add(lifetime + window - 1).Truncate(window)
}

// signed serves a download through a URL from signURLs.
func (s *service) signed(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	download, err := s.signer.VerifyDownload(ctx, r.PathValue("token"))
	if err != nil {
		return err
	}

	// The signer was authorized for the space, not for the file. A space's name has no wildcard, so as a pattern it matches only itself.
	id, _ := hex.DecodeString(download.FileID) // cannot fail: signURLs has checked it
	f, err := store.Do[state.File](ctx, s.node, machine.OpFile, &state.Ref{File: id, Spaces: []string{download.Space}})
	if err != nil {
		return err
	}

	if err := s.spaces.Await(ctx, f.Space); err != nil {
		return err
	}
	if err := checkServable(f, s.spaces.Of(f.Space)); err != nil {
		return withRetryAfter(w, err)
	}

	now := serve.Now(s.node)
	maxAge := cacheSeconds(download.Expires.Sub(now), machine.ExpiryOf(f), now)
	if !isSettled(f, s.spaces.Of(f.Space)) {
		maxAge = min(maxAge, int64(unsettledCacheAge/time.Second))
	}

	if download.Derived != "" {
		if f, err = s.findDerived(ctx, f, download.Derived); err != nil {
			return err
		}
	}

	return s.serveFile(w, r, f, delivery{
		cacheControl: fmt.Sprintf("private, max-age=%d", maxAge),
		disposition:  download.Disposition,
		filename:     download.Filename,
		contentType:  download.ContentType,
	})
}
