package files

import (
	"cmp"
	"net/http"
	"strings"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// put stores the body of a request as a file.
func (s *service) put(w http.ResponseWriter, r *http.Request) error {
	settings, err := s.spaces.Find(r.Context(), r.PathValue("space"))
	key := r.Header.Get(options.HeaderKey)
	if err := cmp.Or(err, serve.CheckQuery(r, "name", "owner", "sha256"), serve.CheckIdempotencyKey(key), checkPlainBody(r)); err != nil {
		return err
	}

	if err := store.CheckReplaces(r.Header); err != nil {
		return err
	}

	holder := secret.HolderOf(access.From(r.Context()))
	query := r.URL.Query()
	f, err := store.NewFile(settings, holder, store.Description{Name: query.Get("name"), Owner: query.Get("owner"), SHA256: query.Get("sha256")})
	if err != nil {
		return err
	}

	if f.Key = s.signer.IdempotencyKey(r.Context(), f, key); f.Key == nil {
		f, err = s.receive(r, f)
	} else {
		f, err = s.receiveIdempotent(r, f)
	}

	if err != nil {
		return err
	}
	return writeJSON(w, s.show(f, holder.User))
}

// checkPlainBody rejects a request whose body is not the raw file content, or that has checksum headers that would be ignored.
func checkPlainBody(r *http.Request) error {
	if strings.HasPrefix(strings.ToLower(r.Header.Get("Content-Type")), "multipart/form-data") {
		return serve.Invalidf("the body is a multipart form: send the bytes themselves, as with curl --data-binary @FILE")
	}
	return store.CheckHeaders(r.Header)
}

// withLength sets the size of a new file from the request's Content-Length, or marks the size as deferred if there is none.
func withLength(f *state.File, r *http.Request) *state.File {
	f.Size = max(r.ContentLength, 0)
	f.Deferred = r.ContentLength < 0
	return f
}

// writeBody appends the rest of the request body to an upload, and finishes the file.
func writeBody(r *http.Request, u *store.Upload) error {
	if _, err := u.Write(r.Context(), r.Body); err != nil {
		return err
	}
	if u.File.Deferred {
		return u.DeclareLength(r.Context(), u.File.Offset)
	}
	if u.File.Phase == state.Phase_UPLOADING {
		return serve.Invalidf("the body has %d of %d bytes", u.File.Offset, u.File.Size)
	}
	return nil
}

// receive stores the body of a request that has no idempotency key. Such an upload cannot be resumed, so it is deleted on failure.
func (s *service) receive(r *http.Request, f *state.File) (*state.File, error) {
	f.SingleRequest = true
	u, err := s.store.Create(r.Context(), withLength(f, r), "")
	mayExist := err == nil || serve.KindOf(err) == serve.OutcomeUnknown
	if err == nil {
		err = writeBody(r, u)
	}
	if err == nil {
		return u.File, nil
	}
	if mayExist {
		_ = s.store.Resume(f).Delete(r.Context()) // best effort: on failure, the upload counts against the quota until it expires
	}
	return nil, err
}

// receiveIdempotent stores the body of a request that has an idempotency key. On a retry, it verifies the bytes that are already stored
// and appends the rest.
func (s *service) receiveIdempotent(r *http.Request, f *state.File) (*state.File, error) {
	u, err := s.store.Create(r.Context(), withLength(f, r), r.Header.Get(pb.HeaderReplaces))
	if err != nil {
		return nil, err
	}

	same, err := u.SkipStoredPrefix(r.Body)
	if err != nil {
		return nil, serve.Errorf(serve.Unavailable, "the body has ended early: %v", err)
	}
	if !same {
		return nil, store.ErrIdempotencyKeyReused
	}

	err = writeBody(r, u)
	return u.File, err
}

// putDerived stores a derived file (the output of a processing step, such as a thumbnail), unless one with that name already exists.
func (s *service) putDerived(w http.ResponseWriter, r *http.Request) error {
	name := r.PathValue("name")
	ref, err := refTo(r.PathValue("file_id"), access.From(r.Context()), serve.Admin)
	if err := cmp.Or(err, space.CheckLabel("name", name), serve.CheckQuery(r), checkPlainBody(r)); err != nil {
		return err
	}

	parent, err := store.Do[state.File](r.Context(), s.node, machine.OpFile, ref)
	if err != nil {
		return err
	}
	if !machine.IsComplete(parent) {
		return serve.Errorf(serve.Conflict, "the file is not complete, or was rejected")
	}

	if machine.DerivedOf(parent, name) == nil {
		_, err := s.receive(r, &state.File{
			Kind: state.Kind_DERIVED, Parent: parent.Id, Space: parent.Space, Name: name,
			MaxSize: max(s.spaces.Of(parent.Space).GetMaxBytes(), minDerivedLimit),
		})
		if err != nil {
			return err
		}

		// Reread the parent, because another worker may have stored the same name first.
		if parent, err = store.Do[state.File](r.Context(), s.node, machine.OpFile, ref); err != nil {
			return err
		}
	}

	derived := machine.DerivedOf(parent, name)
	if derived == nil {
		return serve.Errorf(serve.Conflict, "the file was rejected meanwhile")
	}
	return writeJSON(w, s.showDerived(parent, derived))
}

// minDerivedLimit is the lowest size limit for a derived file, in bytes. It applies even if the space's max_bytes is lower, because a
// converted file can be larger than its source.
const minDerivedLimit = 1 << 30

func writeJSON(w http.ResponseWriter, m proto.Message) error {
	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m)
	if err != nil {
		return err
	}

	w.Header().Set("Content-Type", "application/json")
	_, _ = w.Write(text) // an error means that the client has disconnected
	return nil
}
