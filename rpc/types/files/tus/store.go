package tus

import (
	"context"
	"encoding/hex"
	"io"
	"maps"
	"net/http"
	"strings"
	"time"

	tusd "github.com/tus/tusd/v2/pkg/handler"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// The keys of Upload-Metadata that are fields of a file.
const keyName, keyDigest = "filename", "sha256"

// dataStore implements the interfaces of tusd's stores.
type dataStore struct{ *Server }

// NewUpload implements tusd.DataStore.
func (s dataStore) NewUpload(ctx context.Context, info tusd.FileInfo) (tusd.Upload, error) {
	req := requestOf(ctx)
	maps.Copy(info.MetaData, req.metadata)
	d := store.Description{Name: info.MetaData[keyName], SHA256: info.MetaData[keyDigest], Owner: req.owner, Metadata: info.MetaData}
	delete(d.Metadata, keyName)
	delete(d.Metadata, keyDigest)

	f, err := store.NewFile(req.space, req.holder(), d)
	if err != nil {
		return nil, errorOf(err)
	}

	var created *store.Upload
	if info.IsFinal {
		created, err = s.join(req, f, info.PartialUploads)
	} else {
		created, err = s.create(req, f, info)
	}

	if err != nil {
		return nil, errorOf(err)
	}

	req.created = created
	req.describe(created.File)
	return &upload{s.Server, created}, nil
}

func (s dataStore) create(req *request, f *state.File, info tusd.FileInfo) (*store.Upload, error) {
	f.Key = s.signer.KeyOf(req.ctx, f, req.key)
	f.Size = info.Size
	f.Deferred = info.SizeIsDeferred
	if info.IsPartial {
		f.Kind = state.Kind_PARTIAL
	}
	return s.store.Create(req.ctx, f, req.replaces)
}

func (s dataStore) join(req *request, f *state.File, tokens []string) (*store.Upload, error) {
	var partials []*state.File
	for _, token := range tokens {
		p := req.loaded[token]
		if p.Kind != state.Kind_PARTIAL || p.Space != f.Space || p.Owner != f.Owner {
			return nil, serve.Invalidf("only partial uploads of the same space and owner can be joined")
		}
		partials = append(partials, p)
	}

	// The list of partial uploads serves as the idempotency key.
	f.Key = s.signer.Derive("join", strings.Join(tokens, " "))
	return s.store.Join(req.ctx, f, partials)
}

// GetUpload implements tusd.DataStore.
func (s dataStore) GetUpload(ctx context.Context, token string) (tusd.Upload, error) {
	req := requestOf(ctx)
	id, ok := s.signer.UploadOf(token)
	if !ok {
		return nil, tusd.ErrNotFound
	}

	if req.lookups++; req.lookups > machine.MaxPartials {
		return nil, errorOf(serve.Invalidf("at most %d uploads can be joined", machine.MaxPartials))
	}

	f, err := s.store.Find(req.ctx, id)
	if err != nil {
		return nil, errorOf(err)
	}

	// An upload URL cannot be revoked, so it must expire. Otherwise it could delete the file at any time.
	if f.Phase == state.Phase_FINISHED && time.Now().UnixMilli() > f.FinishedAt+machine.UploadLifetime {
		return nil, tusd.ErrNotFound
	}
	if machine.StateOf(f) == pb.Refused {
		return nil, tusd.NewError("ERR_UPLOAD_REFUSED", "the file was rejected: "+f.Reason, http.StatusGone)
	}

	if req.space == nil {
		if err := serve.Trust(req.ctx, secret.Guest(f.Space, f.Owner)); err != nil {
			return nil, errorOf(err)
		}
		req.describe(f)
	} else {
		req.loaded[token] = f
	}
	return &upload{s.Server, s.store.Resume(f)}, nil
}

// AsTerminatableUpload implements tusd.TerminaterDataStore.
func (dataStore) AsTerminatableUpload(u tusd.Upload) tusd.TerminatableUpload { return u.(*upload) }

// AsConcatableUpload implements tusd.ConcaterDataStore.
func (dataStore) AsConcatableUpload(u tusd.Upload) tusd.ConcatableUpload { return u.(*upload) }

// AsLengthDeclarableUpload implements tusd.LengthDeferrerDataStore.
func (dataStore) AsLengthDeclarableUpload(u tusd.Upload) tusd.LengthDeclarableUpload {
	return u.(*upload)
}

// upload implements the interfaces of tusd's uploads.
type upload struct {
	server *Server
	stored *store.Upload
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

	for _, entry := range f.Metadata {
		// An update may have added keys that are invalid in the header. The metadata of a complete file may also contain values that
		// the uploader must not see.
		if !strings.ContainsAny(entry.Key, " ,") && !machine.IsComplete(f) {
			info.MetaData[entry.Key] = entry.Value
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

// WriteChunk implements tusd.Upload. tusd has compared the offset with the result of GetInfo.
func (u *upload) WriteChunk(ctx context.Context, _ int64, body io.Reader) (int64, error) {
	req := requestOf(ctx)
	n, err := u.stored.Write(req.ctx, body)
	req.describe(u.stored.File)
	return n, errorOf(err)
}

// DeclareLength implements tusd.LengthDeclarableUpload.
func (u *upload) DeclareLength(ctx context.Context, length int64) error {
	return errorOf(u.stored.DeclareLength(requestOf(ctx).ctx, length))
}

// Terminate implements tusd.TerminatableUpload.
func (u *upload) Terminate(ctx context.Context) error {
	ctx = requestOf(ctx).ctx
	f := u.stored.File
	if !machine.IsComplete(f) {
		return errorOf(u.stored.Delete(ctx))
	}

	// Delete through the API, so that the deletion appears in the audit log.
	holder := &access.Principal{Name: "ticket:upload", Grants: []access.Grant{{Role: access.Write, Area: secret.Area, Pattern: f.Space}}}
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	_, err := u.server.table.CallAs(ctx, holder, pb.Files_DeleteFile_FullMethodName, &pb.FileRequest{FileId: idText(f)})
	return errorOf(err)
}

// ConcatUploads implements tusd.ConcatableUpload. NewUpload has joined the uploads, in the command that created the file.
func (*upload) ConcatUploads(context.Context, []tusd.Upload) error { return nil }

// FinishUpload implements tusd.Upload. The last append has finished the file; tusd skips this call if a request is repeated.
func (*upload) FinishUpload(context.Context) error { return nil }

// GetReader implements tusd.Upload. Downloads have routes of their own.
func (*upload) GetReader(context.Context) (io.ReadCloser, error) { return nil, tusd.ErrNotImplemented }
