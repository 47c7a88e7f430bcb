// Package tus serves the tus protocol for resumable uploads, using tusd's handler. It needs no tusd.Locker, because the shard
// rejects an append whose offset or fencing token does not match.
package tus

import (
	"cmp"
	"context"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"time"

	tusd "github.com/tus/tusd/v2/pkg/handler"
	"golang.org/x/exp/slog"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// Server handles tus requests. It is safe for concurrent use.
type Server struct {
	handler http.Handler
	table   *serve.Table
	store   *store.Store
	spaces  *space.Set
	signer  *secret.Signer
	// baseURL is the value of --public-url. If it is empty, upload URLs have the host of the request.
	baseURL string
}

// New returns a server.
func New(env serve.Env, files *store.Store, spaces *space.Set, signer *secret.Signer) (*Server, error) {
	s := &Server{table: env.Table, store: files, spaces: spaces, signer: signer}
	if env.Web.PublicURLGiven {
		s.baseURL = env.Web.PublicURL
	}

	composer := tusd.NewStoreComposer()
	composer.UseCore(dataStore{s})
	composer.UseTerminater(dataStore{s})
	composer.UseConcater(dataStore{s})
	composer.UseLengthDeferrer(dataStore{s})

	var err error
	s.handler, err = tusd.NewHandler(tusd.Config{
		StoreComposer: composer, BasePath: secret.UploadPath, DisableDownload: true, EnableExperimentalProtocol: true,
		// This is safe, because a forged header changes only the upload URL returned to the client that sent it.
		RespectForwardedHeaders: true,
		// The node handles CORS itself, and the store finishes its commands even after the request is cancelled.
		Cors: &tusd.CorsConfig{Disable: true}, GracefulRequestCompletionTimeout: time.Nanosecond,
		// Discard tusd's logs, which contain the secret upload URLs.
		Logger: slog.New(slog.NewTextHandler(io.Discard, &slog.HandlerOptions{Level: slog.LevelError + 1})),
	})

	return s, err
}

// request carries per-request state through tusd to dataStore, in the context.
type request struct {
	ctx    context.Context
	method string // after X-HTTP-Method-Override
	body   *store.Body
	// header is the copy of the request's header that tusd reads.
	header, respHeader http.Header
	// lookups is the number of GetUpload calls in this request.
	lookups int
	// isKeyedDelete is set for a DELETE request with an idempotency key.
	isKeyedDelete bool

	// The remaining fields are set only for a create request. partials holds the partial uploads to concatenate, by token.
	space      *pb.FileSpace
	owner, key string // key is the idempotency key
	partials   map[string]*state.File
	// metadata is the parsed Upload-Metadata header, which tusd ignores for the IETF resumable upload draft.
	metadata map[string]string
	created  *store.Upload
}

type requestKey struct{}

func requestOf(ctx context.Context) *request { return ctx.Value(requestKey{}).(*request) }

// Create handles a tus creation request for the space in the URL path.
func (s *Server) Create(w http.ResponseWriter, r *http.Request) error {
	settings, err := s.spaces.Find(r.Context(), r.PathValue("space"))
	if err != nil {
		return err
	}

	if err := cmp.Or(serve.CheckQuery(r, "owner"), checkMetadata(r.Header.Get("Upload-Metadata"))); err != nil {
		return err
	}

	req := &request{
		space: settings, key: r.Header.Get(options.HeaderKey), owner: r.URL.Query().Get("owner"), partials: make(map[string]*state.File),
		metadata: tusd.ParseMetadataHeader(r.Header.Get("Upload-Metadata")),
	}

	err = s.serve(w, r, "", req)

	// If the body of a create request fails, the client gets no URL and starts over. Delete the upload to release its quota,
	// unless the retry can find it by its idempotency key.
	if req.created != nil && req.created.File.Key == nil && r.ContentLength != 0 && w.Header().Get("Location") == "" {
		_ = req.created.Delete(r.Context()) // best effort: on failure, the upload expires
	}
	return err
}

// checkMetadata rejects malformed entries, which tusd would silently drop. One of them could be the expected digest.
func checkMetadata(header string) error {
	for entry := range strings.SplitSeq(header, ",") {
		_, value, _ := strings.Cut(strings.TrimSpace(entry), " ")
		if _, err := base64.StdEncoding.DecodeString(value); err != nil {
			return serve.Invalidf("Upload-Metadata must be a list of keys, each with a space and its value in base64")
		}
	}
	return nil
}

// Describe responds to OPTIONS with the supported protocol versions and extensions, and the maximum size.
func (s *Server) Describe(w http.ResponseWriter, r *http.Request) error {
	settings, err := s.spaces.Find(r.Context(), r.PathValue("space"))
	if err != nil {
		return err
	}
	w.Header().Set("Tus-Max-Size", fmt.Sprint(store.MaxSize(settings, secret.HolderOf(access.From(r.Context())))))
	return s.serve(w, r, "", &request{})
}

// Continue handles requests to an upload URL.
func (s *Server) Continue(w http.ResponseWriter, r *http.Request) error {
	if err := s.signer.AwaitKey(r.Context()); err != nil {
		return err
	}

	token := r.PathValue("upload")
	if _, ok := s.signer.VerifyUploadToken(token); !ok {
		return serve.Errorf(serve.PermissionDenied, "the URL of the upload is incomplete, or was changed")
	}

	isDelete := methodOf(r) == http.MethodDelete
	return s.serve(w, r, token, &request{isKeyedDelete: isDelete && r.Header.Get(options.HeaderKey) != ""})
}

func (s *Server) serve(w http.ResponseWriter, r *http.Request, path string, req *request) error {
	if violation := checkProtocol(r); violation != nil {
		w.Header().Set("Tus-Resumable", version)
		w.Header().Set("Tus-Version", version)
		http.Error(w, violation.Error(), violation.HTTPResponse.StatusCode)
		return nil
	}

	var err error
	if req.body, err = store.NewBody(r); err != nil {
		return err
	}

	req.ctx = r.Context()
	ctx, cancel := context.WithCancel(context.WithValue(r.Context(), requestKey{}, req))
	defer cancel() // stops tusd's goroutines

	r = r.Clone(ctx)
	r.URL.Path = "/" + path
	r.Body = body{req.body}
	keepFirstProxy(r.Header)

	req.method = methodOf(r)
	req.header = r.Header
	req.respHeader = w.Header()
	s.handler.ServeHTTP(responseWriter{ResponseWriter: w, method: r.Method, baseURL: s.baseURL}, r)
	return nil
}

// body converts read errors to retryable tus errors. tusd would otherwise treat them as internal errors and respond with 500.
type body struct{ io.ReadCloser }

// Read implements io.Reader.
func (b body) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	if err != nil && !errors.Is(err, io.EOF) {
		err = toTusError(serve.Errorf(serve.Unavailable, "the body has ended early: %v", err))
	}
	return n, err
}

// toTusError converts an error for tusd. tus clients retry after 409 and 5xx, so permanent errors must map to other statuses.
func toTusError(err error) error {
	if err == nil {
		return nil
	}
	if errors.Is(err, store.ErrOffsetMismatch) {
		return tusd.ErrMismatchOffset
	}

	if errors.Is(err, store.ErrKeyReused) {
		err = serve.Errorf(serve.Conflict, "%v", err)
	}

	if rejection, ok := errors.AsType[*store.RejectedError](err); ok {
		return tusd.NewError("ERR_UPLOAD_REFUSED", rejection.Reason, rejection.Status)
	}

	kind := serve.KindOf(err)
	status := http.StatusServiceUnavailable

	switch kind {
	case serve.Invalid:
		status = http.StatusBadRequest
	case serve.NotFound:
		status = http.StatusNotFound
	case serve.PermissionDenied, serve.Conflict:
		status = http.StatusForbidden
	case serve.DiskFull:
		status = http.StatusInsufficientStorage
	}

	return tusd.NewError("ERR_"+kind.Reason, err.Error(), status)
}

// toTusError converts the error of finding or deleting an upload. A DELETE with an idempotency key succeeds if the upload is gone,
// because an earlier attempt may have deleted it. That needs no record, since an upload's id is never reused.
func (req *request) toTusError(err error) error {
	if req.isKeyedDelete && serve.KindOf(err) == serve.NotFound {
		return tusd.Error{HTTPResponse: tusd.HTTPResponse{StatusCode: http.StatusNoContent}} // only an error ends tusd's handler early
	}
	return toTusError(err)
}

// holder returns the user of the request's ticket.
func (req *request) holder() secret.Holder { return secret.HolderOf(access.From(req.ctx)) }

// setFileHeaders sets the response headers that tusd does not support: the file id and the expiry.
func (req *request) setFileHeaders(f *state.File) {
	req.respHeader.Set(pb.HeaderFileID, idText(f))
	req.respHeader.Del("Upload-Expires")
	if f.Deadline != 0 {
		req.respHeader.Set("Upload-Expires", time.UnixMilli(f.Deadline).UTC().Format(http.TimeFormat))
	}
}
