package tus

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"io"
	"maps"
	"net/http"
	"strconv"
	"strings"

	tusd "github.com/tus/tusd/v2/pkg/handler"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// The Upload-Metadata keys that set a file's name and expected digest, instead of being stored as custom metadata.
const keyName, keyDigest = "filename", "sha256"

// dataStore adapts store.Store to tusd's storage interfaces.
type dataStore struct{ *Server }

// NewUpload implements tusd.DataStore.
func (s dataStore) NewUpload(ctx context.Context, info tusd.FileInfo) (tusd.Upload, error) {
	req := requestOf(ctx)
	maps.Copy(info.MetaData, req.metadata)
	d := store.Description{Name: info.MetaData[keyName], SHA256: info.MetaData[keyDigest], Owner: req.owner, Metadata: info.MetaData}
	delete(d.Metadata, keyName)
	delete(d.Metadata, keyDigest)
	for key, value := range d.Metadata {
		d.Metadata[key] = encodeValue(value)
	}
	if !info.IsPartial {
		d.SHA256 = cmp.Or(d.SHA256, req.body.FileSHA256)
	}

	f, err := store.NewFile(req.space, req.holder(), d)
	if err != nil {
		return nil, toTusError(err)
	}

	f.Size = info.Size
	f.Deferred = info.SizeIsDeferred

	if info.IsPartial {
		// The parts of a parallel upload carry the same idempotency key, and their requests can be identical, so the key applies
		// only to the file that joins them. The part of a lost request expires without becoming a file.
		f.Kind = state.Kind_PARTIAL
		req.created, err = s.store.Create(req.ctx, f)
	} else {
		req.created, err = s.createOnce(req, f, info)
	}
	if err == nil && info.IsFinal {
		err = s.checkParts(req, req.created.File, info.PartialUploads)
	}
	if err != nil {
		return nil, toTusError(err)
	}

	req.setFileHeaders(req.created.File)
	return &upload{server: s.Server, stored: req.created, isCreation: true}, nil
}

// createOnce creates the file that described stands for, once for the request's idempotency key. A retry gets the upload in its
// current state, or a NotFound error if the file has been deleted.
func (s dataStore) createOnce(req *request, described *state.File, info tusd.FileInfo) (*store.Upload, error) {
	// The size limit comes from the space's settings, and can change between attempts.
	fingerprinted := proto.CloneOf(described)
	fingerprinted.MaxSize = 0

	var created *store.Upload
	ref, err := serve.Once(req.ctx, s.table, fingerprinted, func(ctx context.Context) (_ *state.Ref, err error) {
		f := proto.CloneOf(described)
		f.Key = s.signer.IdempotencyKey(ctx, f, req.key)
		if info.IsFinal {
			created, err = s.join(ctx, req, f, info.PartialUploads)
		} else {
			created, err = s.store.Create(ctx, f)
		}
		if err != nil {
			return nil, err
		}
		return &state.Ref{File: created.File.Id}, nil
	})
	if err != nil || created != nil {
		return created, err
	}

	f, err := s.store.Find(req.ctx, ref.File)
	if err != nil {
		return nil, err
	}
	return s.store.Resume(f), store.CheckNotRejected(f)
}

func (s dataStore) join(ctx context.Context, req *request, f *state.File, tokens []string) (*store.Upload, error) {
	var partials []*state.File
	for _, token := range tokens {
		p := req.partials[token]
		if p.Kind != state.Kind_PARTIAL || p.Space != f.Space || p.Owner != f.Owner {
			return nil, serve.Invalidf("only partial uploads of the same space and owner can be joined")
		}
		partials = append(partials, p)
	}

	// The list of partial uploads serves as the default idempotency key.
	hasDefaultKey := f.Key == nil
	if hasDefaultKey {
		f.Key = s.signer.Derive("join", strings.Join(tokens, " "))
	}

	joined, err := s.store.Join(ctx, f, partials)
	if errors.Is(err, store.ErrAlreadyJoined) || (hasDefaultKey && errors.Is(err, store.ErrKeyReused)) {
		return nil, s.restartJoin(ctx, partials)
	}
	return joined, err
}

// restartJoin handles a client that remembers the partial uploads of an earlier file, and joins them into a different one. It deletes
// those that are used up and returns a 409. The client then retries, finds them gone, and uploads them again.
func (s dataStore) restartJoin(ctx context.Context, partials []*state.File) error {
	for _, p := range partials {
		if p.Joined {
			_ = s.store.Resume(p).Delete(ctx) // on failure, the client's retry gets here again
		}
	}
	return store.ErrAlreadyJoined
}

// checkJoinResult returns a 404 error if the file into which a partial upload was joined is gone or rejected, so that a client
// that remembers the partial upload starts again. While the file exists, the client may be retrying a join whose response it missed,
// and starting again would create a second file.
func (s dataStore) checkJoinResult(ctx context.Context, partial *state.File) error {
	f, err := s.store.Find(ctx, partial.JoinedInto)
	if err != nil {
		return toTusError(err)
	}
	if machine.StateOf(f) == pb.Refused {
		return tusd.ErrNotFound
	}
	return nil
}

// checkParts returns store.ErrOtherParts unless f is known to have the content of the partial uploads that tokens name. f may come
// from an earlier request with the same idempotency key. A restarted client has uploaded its parts again, so their ids can differ.
func (s dataStore) checkParts(req *request, f *state.File, tokens []string) error {
	if len(f.Segments) != len(tokens) {
		return store.ErrOtherParts
	}

	for i, segment := range f.Segments {
		sent := req.partials[tokens[i]]
		if bytes.Equal(sent.Id, segment.Upload) {
			continue
		}

		joined, err := s.store.Find(req.ctx, segment.Upload)
		if err != nil && serve.KindOf(err) != serve.NotFound {
			return err
		}
		if err != nil || !bytes.Equal(sent.Sha256, joined.Sha256) {
			return store.ErrOtherParts
		}
	}
	return nil
}

// GetUpload implements tusd.DataStore.
func (s dataStore) GetUpload(ctx context.Context, token string) (tusd.Upload, error) {
	req := requestOf(ctx)
	id, ok := s.signer.VerifyUploadToken(token)
	if !ok {
		return nil, tusd.ErrNotFound
	}

	if req.lookups++; req.lookups > machine.MaxPartials {
		return nil, toTusError(serve.Invalidf("at most %d uploads can be joined", machine.MaxPartials))
	}

	f, err := s.store.Find(req.ctx, id)
	if err != nil {
		return nil, req.toTusError(err)
	}

	// Outside a create request, the upload URL is the credential. In a create request, the token identifies a partial upload to join.
	stored := s.store.Resume(f)
	if req.space != nil {
		req.partials[token] = f
	} else if err := s.resume(req, stored); err != nil {
		return nil, toTusError(err)
	}
	f = stored.File

	// An upload URL cannot be revoked, so it must expire. Otherwise it would reveal the file's name forever.
	if f.Phase == state.Phase_FINISHED && s.signer.Now().UnixMilli() > f.FinishedAt+machine.UploadLifetime {
		return nil, tusd.ErrNotFound
	}
	if machine.StateOf(f) == pb.Refused {
		return nil, tusd.NewError("ERR_UPLOAD_REFUSED", "the file was rejected: "+f.Reason, http.StatusGone)
	}

	if req.method == http.MethodHead && f.JoinedInto != nil {
		if err := s.checkJoinResult(req.ctx, f); err != nil {
			return nil, err
		}
	}
	return &upload{server: s.Server, stored: stored}, nil
}

// resume admits a request to an upload URL. A HEAD or PATCH request takes over from earlier requests.
func (s dataStore) resume(req *request, u *store.Upload) error {
	if err := serve.Trust(req.ctx, secret.UploadURLPrincipal(u.File.Space, u.File.Owner)); err != nil {
		return err
	}
	if err := s.checkTicket(req, u.File); err != nil {
		return err
	}

	var err error
	switch req.method {
	case http.MethodHead:
		err = u.TakeOver(req.ctx)
	case http.MethodPatch:
		req.body.Continues(u.File)
		offset, _ := strconv.ParseInt(req.header.Get("Upload-Offset"), 10, 64) // tusd has validated it
		err = u.TakeOverAt(req.ctx, offset)
		if err == nil && offset != u.File.Offset { // tusd responds with 409, but omits the right offset
			req.respHeader.Set("Upload-Offset", strconv.FormatInt(u.File.Offset, 10))
		}
	}

	// tusd rejects a second Upload-Length, but the retry of an interrupted request repeats it.
	if !u.File.Deferred && req.header.Get("Upload-Length") == strconv.FormatInt(u.File.Size, 10) {
		req.header.Del("Upload-Length")
	}

	req.setFileHeaders(u.File)
	return err
}

// checkTicket rejects a request with the ticket of another user or space. Clients remember upload URLs by file name, so the next
// user of a browser would otherwise resume someone else's upload.
func (s dataStore) checkTicket(req *request, f *state.File) error {
	_, token, _ := strings.Cut(req.header.Get("Authorization"), " ")
	if !strings.HasPrefix(token, ticket.Prefix) {
		return nil
	}

	p, err := s.spaces.Redeem(req.ctx, token)
	if serve.KindOf(err) == serve.Unauthenticated { // an upload may outlast its ticket
		return nil
	}
	if err != nil {
		return err
	}

	if secret.HolderOf(p).User != f.Owner || !p.May(access.Read, secret.Area, f.Space) {
		return serve.Errorf(serve.PermissionDenied, "the upload belongs to another user or space than the ticket: create a new upload")
	}
	return nil
}

// AsTerminatableUpload implements tusd.TerminaterDataStore.
func (dataStore) AsTerminatableUpload(u tusd.Upload) tusd.TerminatableUpload { return u.(*upload) }

// AsConcatableUpload implements tusd.ConcaterDataStore.
func (dataStore) AsConcatableUpload(u tusd.Upload) tusd.ConcatableUpload { return u.(*upload) }

// AsLengthDeclarableUpload implements tusd.LengthDeferrerDataStore.
func (dataStore) AsLengthDeclarableUpload(u tusd.Upload) tusd.LengthDeclarableUpload {
	return u.(*upload)
}

// upload adapts store.Upload to tusd's upload interfaces.
type upload struct {
	server *Server
	stored *store.Upload
	// isCreation is set until the body of a create request has been written. That body starts at offset 0, even if an earlier
	// attempt has stored bytes.
	isCreation bool
}

func idText(f *state.File) string { return hex.EncodeToString(f.Id) }

// GetInfo implements tusd.Upload.
func (u *upload) GetInfo(context.Context) (tusd.FileInfo, error) {
	f := u.stored.File
	signer := u.server.signer
	info := tusd.FileInfo{
		ID: signer.UploadToken(f.Id), Size: f.Size, SizeIsDeferred: f.Deferred, Offset: f.Offset, MetaData: make(tusd.MetaData),
		IsPartial: f.Kind == state.Kind_PARTIAL, IsFinal: f.Kind == state.Kind_WHOLE && f.Joined,
	}
	if u.isCreation {
		info.Offset = 0
	}

	// After the upload, the application may add metadata that the uploader must not see.
	if !machine.IsComplete(f) || store.HasOriginalMetadata(f) {
		for _, entry := range f.Metadata {
			if !strings.ContainsAny(entry.Key, " ,") { // an update may have added keys that are invalid in the header
				info.MetaData[entry.Key] = decodeValue(entry.Value)
			}
		}
	}

	if f.Name != "" {
		info.MetaData[keyName] = f.Name
	}
	if len(f.ExpectedSha256) > 0 {
		info.MetaData[keyDigest] = hex.EncodeToString(f.ExpectedSha256)
	}

	if info.IsFinal {
		for _, segment := range f.Segments {
			info.PartialUploads = append(info.PartialUploads, signer.UploadToken(segment.Upload))
		}
	}
	return info, nil
}

// WriteChunk implements tusd.Upload. It ignores the offset, which tusd has already checked against the result of GetInfo.
func (u *upload) WriteChunk(ctx context.Context, _ int64, body io.Reader) (int64, error) {
	req := requestOf(ctx)

	var skipped int64
	if u.isCreation {
		u.isCreation = false
		if err := u.stored.TakeOver(req.ctx); err != nil {
			return 0, toTusError(err)
		}
		skipped = u.stored.File.Offset

		// The body may be only the first chunk of an upload that has advanced since. The client continues at the returned offset.
		if err := u.stored.SkipFirstChunk(req.ctx, body); err != nil {
			return 0, toTusError(err)
		}
	}

	n, err := u.stored.Write(req.ctx, body, req.body)
	req.setFileHeaders(u.stored.File)
	return skipped + n, toTusError(err)
}

// DeclareLength implements tusd.LengthDeclarableUpload.
func (u *upload) DeclareLength(ctx context.Context, length int64) error {
	return toTusError(u.stored.DeclareLength(requestOf(ctx).ctx, length))
}

// Terminate implements tusd.TerminatableUpload. It keeps a complete file, because clients also terminate an upload to tidy up after
// its success.
func (u *upload) Terminate(ctx context.Context) error {
	req := requestOf(ctx)
	return req.toTusError(u.stored.Abandon(req.ctx))
}

// ConcatUploads implements tusd.ConcatableUpload. It does nothing, because NewUpload has already joined the uploads.
func (*upload) ConcatUploads(context.Context, []tusd.Upload) error { return nil }

// FinishUpload implements tusd.Upload. It does nothing. tusd skips this call on a retry, so the last append finishes the file instead.
func (*upload) FinishUpload(context.Context) error { return nil }

// GetReader implements tusd.Upload. Downloads do not go through tusd.
func (*upload) GetReader(context.Context) (io.ReadCloser, error) { return nil, tusd.ErrNotImplemented }
