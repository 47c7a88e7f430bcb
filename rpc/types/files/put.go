package files

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"net/http"
	"strings"
	"sync"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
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
	if err := cmp.Or(serve.CheckQuery(r, "name", "owner", "sha256"), checkPlainBody(r)); err != nil {
		return err
	}

	isReplayed := true
	info, err := receiveOnce(r, s.table, func(r *http.Request) (*pb.FileInfo, error) {
		isReplayed = false
		return s.storeFile(r)
	})
	if err != nil {
		return err
	}

	// The request's fingerprint does not cover the body, so compare that with the file of the earlier attempt.
	if isReplayed {
		digest, _ := hex.DecodeString(info.Sha256) // cannot fail: show encoded it
		earlier := s.store.Resume(&state.File{Phase: state.Phase_FINISHED, Offset: info.Offset, Sha256: digest})
		if err := earlier.SkipStoredPrefix(r.Body); err != nil {
			return err
		}
	}
	return writeJSON(w, info)
}

func (s *service) storeFile(r *http.Request) (*pb.FileInfo, error) {
	settings, err := s.spaces.Find(r.Context(), r.PathValue("space"))
	if err != nil {
		return nil, err
	}

	holder := secret.HolderOf(access.From(r.Context()))
	query := r.URL.Query()
	f, err := store.NewFile(settings, holder, store.Description{Name: query.Get("name"), Owner: query.Get("owner"), SHA256: query.Get("sha256")})
	if err != nil {
		return nil, err
	}

	if f, err = s.receive(r, f); err != nil {
		return nil, err
	}
	return s.show(f, holder.User), nil
}

type message[T any] interface {
	*T
	proto.Message
}

// receiveOnce is serve.Once for a request whose body is too large to buffer. The URL without a ticket stands for the request.
// Because the body can be read only once, handle is called at most once.
func receiveOnce[R any, P message[R]](r *http.Request, t *serve.Table, handle func(*http.Request) (P, error)) (P, error) {
	var once sync.Once
	var resp P
	var err error

	target := wrapperspb.String(r.URL.EscapedPath() + "?" + r.URL.Query().Encode())
	return serve.Once(r.Context(), t, target, func(ctx context.Context) (P, error) {
		once.Do(func() { resp, err = handle(r.WithContext(ctx)) })

		// Taking over in turn would only interrupt the attempt that can still read its body.
		if serve.CodeOf(err) == fsm.Fenced {
			return nil, fmt.Errorf("%w: %s", fsm.ErrOutcomeUnknown, err.Error())
		}
		return resp, err
	})
}

// checkPlainBody rejects a request whose body is not the raw file content.
func checkPlainBody(r *http.Request) error {
	if strings.HasPrefix(strings.ToLower(r.Header.Get("Content-Type")), "multipart/form-data") {
		return serve.Invalidf("the body is a multipart form: send the bytes themselves, as with curl --data-binary @FILE")
	}
	return nil
}

// writeBody verifies the bytes that an earlier attempt has stored, appends the rest of the request body, and finishes the file.
func writeBody(r *http.Request, body *store.Body, u *store.Upload) error {
	if err := u.TakeOver(r.Context()); err != nil {
		return err
	}
	if err := u.SkipStoredPrefix(body); err != nil {
		return err
	}
	if _, err := u.Write(r.Context(), body, body); err != nil {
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

// receive stores the body of a request as the file f.
func (s *service) receive(r *http.Request, f *state.File) (*state.File, error) {
	body, err := store.NewBody(r)
	if err != nil {
		return nil, err
	}
	if body.FileSHA256 != "" {
		return nil, serve.Invalidf("the checksum must be the base64 of the digest's bytes, not of its hexadecimal digits")
	}

	// An empty file is complete as soon as it is created, so verify it first.
	if r.ContentLength == 0 {
		if err := body.Verify(); err != nil {
			return nil, err
		}
	}

	f.Size = max(r.ContentLength, 0)
	f.Deferred = r.ContentLength < 0
	f.Key = s.signer.IdempotencyKey(r.Context(), f, r.Header.Get(options.HeaderKey))
	f.SingleRequest = f.Key == nil

	u, err := s.store.Create(r.Context(), f)
	mayExist := err == nil || serve.KindOf(err) == serve.OutcomeUnknown
	if err == nil {
		err = writeBody(r, body, u)
	}
	if err == nil {
		return u.File, nil
	}

	// Without an idempotency key, the upload cannot be resumed.
	if mayExist && f.SingleRequest {
		_ = s.store.Resume(f).Delete(r.Context()) // best effort: on failure, the upload counts against the quota until it expires
	}
	return nil, err
}

// putDerived stores a derived file (the output of a processing step, such as a thumbnail), unless one with that name already exists.
func (s *service) putDerived(w http.ResponseWriter, r *http.Request) error {
	derived, err := receiveOnce(r, s.table, s.storeDerived)
	if err != nil {
		return err
	}
	return writeJSON(w, derived)
}

func (s *service) storeDerived(r *http.Request) (*pb.DerivedFile, error) {
	name := r.PathValue("name")
	ref, err := refTo(r.PathValue("file_id"), access.From(r.Context()), serve.Admin)
	if err := cmp.Or(err, space.CheckLabel("name", name), serve.CheckQuery(r), checkPlainBody(r)); err != nil {
		return nil, err
	}

	parent, err := store.Do[state.File](r.Context(), s.node, machine.OpFile, ref)
	if err != nil {
		return nil, err
	}
	if !machine.IsComplete(parent) {
		return nil, serve.Errorf(serve.Conflict, "the file is not complete, or was rejected")
	}

	if machine.DerivedOf(parent, name) == nil {
		_, err := s.receive(r, &state.File{
			Kind: state.Kind_DERIVED, Parent: parent.Id, Space: parent.Space, Name: name,
			MaxSize: max(s.spaces.Of(parent.Space).GetMaxBytes(), minDerivedLimit),
		})
		if err != nil {
			return nil, err
		}

		// Reread the parent, because another worker may have stored the same name first.
		if parent, err = store.Do[state.File](r.Context(), s.node, machine.OpFile, ref); err != nil {
			return nil, err
		}
	}

	derived := machine.DerivedOf(parent, name)
	if derived == nil {
		return nil, serve.Errorf(serve.Conflict, "the file was rejected meanwhile")
	}
	return s.showDerived(parent, derived), nil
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
