package files

import (
	"context"
	"encoding/hex"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

const (
	maxCacheAge         = 365 * 24 * time.Hour
	cacheControlNoStore = "private, no-store"
	// maxRanges limits the ranges in a Range header, because each range reads a whole block. A header with more is ignored.
	maxRanges = 8
	// maxThumbnailBytes is the size of the largest thumbnail that GetThumbnail returns.
	maxThumbnailBytes = 1 << 20
)

// content serves a file or one of its derived files. It ignores unknown query parameters, which web pages and CDNs often add.
func (s *service) content(w http.ResponseWriter, r *http.Request) error {
	ctx := r.Context()
	f, err := s.findReadable(ctx, r.PathValue("file_id"))
	if err != nil {
		return err
	}

	settings := s.spaces.Of(f.Space)
	caching := cacheControlNoStore
	if settings.GetPublic() {
		w.Header().Set("Access-Control-Allow-Origin", "*")
	}

	switch err := checkServable(f, settings); {
	case err != nil && !mayInspect(r, f):
		return withRetryAfter(w, err)
	case err == nil && settings.GetPublic():
		caching = cacheControl(machine.ExpiryOf(f), serve.Now(s.node), isSettled(f, settings))
	}

	if name := r.PathValue("name"); name != "" {
		if f, err = s.findDerived(ctx, f, name); err != nil {
			return err
		}
	}

	return s.serveFile(w, r, f, delivery{cacheControl: caching})
}

// cacheControl returns the Cache-Control value for a public file that expires at expiresAt, in Unix milliseconds. 0 means never.
// A file that is not settled may still be rejected, so it is cached only briefly.
func cacheControl(expiresAt int64, now time.Time, settled bool) string {
	if !settled {
		return fmt.Sprintf("public, max-age=%d", cacheSeconds(unsettledCacheAge, expiresAt, now))
	}
	return fmt.Sprintf("public, max-age=%d, immutable", cacheSeconds(maxCacheAge, expiresAt, now))
}

// cacheSeconds returns maxAge in seconds, shortened so that no cache keeps a file after expiresAt.
func cacheSeconds(maxAge time.Duration, expiresAt int64, now time.Time) int64 {
	if expiresAt != 0 {
		maxAge = min(maxAge, time.UnixMilli(expiresAt).Sub(now))
	}
	return int64(max(maxAge, 0) / time.Second)
}

// findReadable returns a file if its space is public or the client may read it.
func (s *service) findReadable(ctx context.Context, id string) (*state.File, error) {
	p := access.From(ctx)
	ref, err := refTo(id, p, serve.Read)
	var f *state.File
	if err == nil {
		f, err = store.Do[state.File](ctx, s.node, machine.OpFile, &state.Ref{File: ref.File})
	}
	if err == nil {
		err = s.spaces.Await(ctx, f.Space)
	}
	if err == nil && !s.spaces.Of(f.Space).GetPublic() {
		err = machine.CheckReadable(f, ref)
	}

	// An unauthenticated client gets the same error whether the file is private or does not exist.
	if kind := serve.KindOf(err); err != nil && p == nil && (kind == serve.NotFound || kind == serve.Invalid) {
		return nil, serve.ErrNoCredential
	}
	return f, err
}

func (s *service) findDerived(ctx context.Context, f *state.File, name string) (*state.File, error) {
	derived := machine.DerivedOf(f, name)
	if derived == nil {
		return nil, serve.Errorf(serve.NotFound, "the file has no derived file %.64q", name)
	}
	return s.store.Find(ctx, derived.Id)
}

// withRetryAfter sets the Retry-After header if err is errVerificationPending, and returns err.
func withRetryAfter(w http.ResponseWriter, err error) error {
	if err == errVerificationPending { //nolint:errorlint // it is never wrapped
		w.Header().Set("Retry-After", "2")
	}
	return err
}

var errShareGone = &store.RejectedError{Status: http.StatusGone, Reason: "the share has expired, is used up or was revoked"}

// shared serves a download through a share URL, a revocable signed link to one file.
func (s *service) shared(w http.ResponseWriter, r *http.Request) error {
	if err := s.signer.AwaitKey(r.Context()); err != nil {
		return err
	}

	id, shareID, ok := s.signer.VerifyShareToken(r.PathValue("share"))
	if !ok {
		return serve.Errorf(serve.PermissionDenied, "the URL of the share is incomplete, or was changed")
	}

	ctx := r.Context()
	ref := &state.ShareRef{Ref: &state.Ref{File: id}, Share: shareID, IsRange: r.Header.Get("Range") != ""}
	if serve.AllHaveLevel(s.node, fsm.FileReviewLevel) {
		ref.Client = s.downloaderID(r, shareID)
	}

	f, err := store.Do[state.File](ctx, s.node, machine.OpShared, ref)
	if err != nil {
		return shareError(err)
	}

	if err := s.spaces.Await(ctx, f.Space); err != nil {
		return err
	}
	if err := checkServable(f, s.spaces.Of(f.Space)); err != nil {
		return withRetryAfter(w, err)
	}

	how := delivery{cacheControl: cacheControlNoStore}
	if machine.ShareOf(f, shareID).MaxDownloads > 0 && r.Method != http.MethodHead {
		how.beforeContent = func() error {
			_, err := store.Do[state.Empty](ctx, s.node, machine.OpUseShare, ref)
			return shareError(err)
		}
	}
	return s.serveFile(w, r, f, how)
}

// downloaderID identifies the client of a share by its IP address and user agent. A cookie would not work, because responses are
// sandboxed and download managers keep none.
func (s *service) downloaderID(r *http.Request, shareID []byte) []byte {
	host, _, _ := net.SplitHostPort(serve.ClientAddress(r.Context())) // "" if the address is unknown
	return s.signer.Derive("downloader", hex.EncodeToString(shareID), host, r.UserAgent())
}

func shareError(err error) error {
	if serve.CodeOf(err) == fsm.NotFound {
		return errShareGone
	}
	return err
}

// serveFile writes the response to a download, with support for ranges and conditional requests.
func (s *service) serveFile(w http.ResponseWriter, r *http.Request, f *state.File, how delivery) error {
	// A service worker would run in the origin of the node, outside the sandbox.
	if r.Header.Get("Service-Worker") != "" {
		return serve.Errorf(serve.PermissionDenied, "a file cannot be registered as a service worker")
	}

	ctx := r.Context()
	if access.From(ctx) == nil {
		if err := serve.Trust(ctx, access.Visitor(ctx)); err != nil {
			return err
		}
	}

	content, err := s.store.Open(ctx, f)
	if err != nil {
		return err
	}
	defer content.Close()

	if strings.Count(r.Header.Get("Range"), ",") >= maxRanges || r.Header.Get("Range") == "bytes=-0" { // for "bytes=-0", net/http would send an invalid Content-Range
		r.Header.Del("Range")
	}

	delayed := &delayedHeaderWriter{to: w, header: how.header(f, s.spaces.Of(f.Space)), beforeContent: how.beforeContent}
	blobs.ServeContent(delayed, r, time.UnixMilli(f.FinishedAt), content)
	if err := content.Err(); err != nil && !delayed.headerSent {
		return err
	}

	// If a read failed after the headers were sent, the client notices because the body is shorter than Content-Length.
	return delayed.sendHeader()
}

// delayedHeaderWriter delays the response headers until the first body write, so that a failure of the first read can still be reported
// with an error status.
type delayedHeaderWriter struct {
	to         http.ResponseWriter
	header     http.Header
	status     int
	headerSent bool

	beforeContent func() error // see delivery; may be nil
	err           error        // the result of beforeContent
}

// Header implements http.ResponseWriter.
func (w *delayedHeaderWriter) Header() http.Header { return w.header }

// WriteHeader implements http.ResponseWriter.
func (w *delayedHeaderWriter) WriteHeader(status int) { w.status = status }

// Write implements http.ResponseWriter.
func (w *delayedHeaderWriter) Write(p []byte) (int, error) {
	if err := w.sendHeader(); err != nil {
		return 0, err
	}
	return w.to.Write(p)
}

func (w *delayedHeaderWriter) sendHeader() error {
	if w.headerSent || w.err != nil {
		return w.err
	}

	hasContent := w.status == http.StatusOK || w.status == http.StatusPartialContent
	if hasContent && w.beforeContent != nil {
		if w.err = w.beforeContent(); w.err != nil {
			return w.err
		}
	}

	w.headerSent = true
	for name, values := range w.header {
		// Error responses, such as a failed precondition, must not be cached.
		if name != "Cache-Control" || w.status < http.StatusBadRequest {
			w.to.Header()[name] = values
		}
	}

	w.to.WriteHeader(w.status)
	return nil
}

// thumbnail implements GetThumbnail. The response is empty unless the file has a WebP or JPEG thumbnail of at most maxThumbnailBytes.
func (s *service) thumbnail(ctx context.Context, req *pb.FileRequest) (*pb.FileThumbnail, error) {
	ref, err := refTo(req.FileId, access.From(ctx), serve.Read)
	if err != nil {
		return nil, err
	}
	f, err := store.Do[state.File](ctx, s.node, machine.OpFile, ref)
	if err != nil {
		return nil, err
	}
	if err := s.spaces.Await(ctx, f.Space); err != nil {
		return nil, err
	}
	if err := checkServable(f, s.spaces.Of(f.Space)); err != nil {
		return nil, serve.Errorf(serve.Conflict, "%v", err)
	}

	names := []string{pb.WebPThumbnail, pb.Thumbnail}
	i := slices.IndexFunc(names, func(name string) bool {
		d := machine.DerivedOf(f, name)
		return pb.IsPreview(name, d.GetContentType()) && d.Size <= maxThumbnailBytes
	})
	if i < 0 {
		return &pb.FileThumbnail{}, nil
	}

	isWebP := machine.DerivedOf(f, names[i]).ContentType == "image/webp"
	if f, err = s.findDerived(ctx, f, names[i]); err != nil {
		return nil, err
	}
	content, err := s.store.Open(ctx, f)
	if err != nil {
		return nil, err
	}
	defer content.Close()

	data, err := io.ReadAll(content)
	if isWebP {
		return &pb.FileThumbnail{Webp: data}, err
	}
	return &pb.FileThumbnail{Jpeg: data}, err
}
