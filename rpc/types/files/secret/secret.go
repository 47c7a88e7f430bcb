// Package secret signs and verifies the credentials that give access to files without an API key: tickets, and upload, share and
// download URLs. Like presigned URLs, they are verified by their signature and are not stored. The signing key is in the catalog.
package secret

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Area is the grant area for files. Its patterns match space names.
const Area = "files"

// Path prefixes of the signed URLs.
const (
	UploadPath = "/api/v1/uploads/"
	SharePath  = "/api/v1/shares/"
	SignedPath = "/api/v1/signed/"
)

// ShareIDSize is the size in bytes of the id of a share, which is a revocable download link for one file.
const ShareIDSize = 8

// Settings holds the signing keys. They are created with the first space, so their presence also shows that files are in use.
var Settings = ticket.Settings("key of file tickets")

// Signer signs and verifies tickets, upload URLs and share URLs. It is safe for concurrent use.
type Signer struct {
	*ticket.Keeper
	baseURL string // the node's public URL
}

// Open watches the signing keys.
func Open(env serve.Env) (*Signer, error) {
	keeper, err := ticket.NewKeeper(env, Settings)
	return &Signer{keeper, env.Web.PublicURL}, err
}

// Derive returns a 16-byte HMAC of purpose and texts under the cluster's secret. Only the last text may contain a NUL byte. The
// result does not change when the signing key is rotated.
func (s *Signer) Derive(purpose string, texts ...string) []byte {
	return derive(s.Secret(), purpose, texts...)
}

func derive(key []byte, purpose string, texts ...string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(purpose + "\x00" + strings.Join(texts, "\x00")))
	return mac.Sum(nil)[:machine.IDSize]
}

// IdempotencyKey returns the stored form of an idempotency key, scoped to the principal and to the file's space and owner. It returns nil if
// key is empty.
func (s *Signer) IdempotencyKey(ctx context.Context, f *state.File, key string) []byte {
	if key == "" {
		return nil
	}
	return s.Derive("key", access.From(ctx).Name, f.Space, f.Owner, key)
}

// token returns a signed token: ids in hex, a dot, and their HMAC in hex.
func token(key []byte, purpose string, ids []byte) string {
	return hex.EncodeToString(ids) + "." + hex.EncodeToString(derive(key, purpose, string(ids)))
}

// verifyToken checks a token against all current signing keys, and returns the ids in it. size is their expected length in bytes.
func (s *Signer) verifyToken(purpose, given string, size int) (ids []byte, ok bool) {
	text, _, _ := strings.Cut(given, ".")
	ids, err := hex.DecodeString(text)
	if err != nil || len(ids) != size {
		return nil, false
	}

	isSignedBy := func(key []byte) bool { return hmac.Equal([]byte(given), []byte(token(key, purpose, ids))) }
	return ids, slices.ContainsFunc(s.Keys(), isSignedBy)
}

// UploadToken returns the signed token that follows UploadPath in an upload URL.
func (s *Signer) UploadToken(file []byte) string { return token(s.SigningKey(), "upload", file) }

// VerifyUploadToken verifies an upload token and returns its file id.
func (s *Signer) VerifyUploadToken(token string) (file []byte, ok bool) {
	return s.verifyToken("upload", token, machine.IDSize)
}

// ShareURL returns the URL of a share.
func (s *Signer) ShareURL(file, share []byte) string {
	return s.baseURL + SharePath + token(s.SigningKey(), "share", []byte(string(file)+string(share)))
}

// VerifyShareToken verifies the token that follows SharePath in a share URL, and returns the file id and share id.
func (s *Signer) VerifyShareToken(token string) (file, share []byte, ok bool) {
	ids, ok := s.verifyToken("share", token, machine.IDSize+ShareIDSize)
	if !ok {
		return nil, nil, false
	}
	return ids[:machine.IDSize], ids[machine.IDSize:], true
}

// ContentURL returns the URL of a file, or of one of its derived files if a name is given. Names need no escaping.
func (s *Signer) ContentURL(space *pb.FileSpace, file []byte, derived string) string {
	url := cmp.Or(space.GetCdnUrl(), s.baseURL) + "/api/v1/files/" + hex.EncodeToString(file)
	if derived == "" {
		return url + "/content"
	}
	return url + "/derived/" + derived
}

const userAction = "user"

// Holder is the user of a ticket. It is the zero value for clients with another kind of credential.
type Holder struct {
	User string
	// MaxBytes is the maximum size of a file that the user may upload, or 0 to use the limit of the space.
	MaxBytes int64
	ReadOnly bool
}

// Ticket returns a signed ticket for a user in a space. epoch is the space's random id, which invalidates the ticket if the space is
// deleted and recreated.
func (s *Signer) Ticket(ctx context.Context, space, epoch string, h Holder, expires time.Time) (string, error) {
	details := []string{h.User, strconv.FormatInt(h.MaxBytes, 10), epoch}
	return s.Issue(ctx, ticket.Ticket{Area: Area, Action: userAction, Name: space, Details: details, Expires: expires, ReadOnly: h.ReadOnly})
}

// Redeem verifies a ticket and returns its principal. The ticket's epoch must match that of its space. A transfer that has started
// may continue after the ticket expires.
func (s *Signer) Redeem(ctx context.Context, text string, epochOf func(ctx context.Context, space string) (string, error)) (*access.Principal, error) {
	if err := s.AwaitKey(ctx); err != nil {
		return nil, err
	}

	t, err := s.Verify(Area, userAction, text)
	if err != nil {
		return nil, ticketError(err)
	}

	epoch, err := epochOf(ctx, t.Name)
	if err != nil {
		return nil, err
	}
	if t.Details[2] != epoch {
		return nil, ticketError(ticket.ErrExpired)
	}

	// The principal's name appears in the audit log, so use a keyed hash instead of the user's id.
	name := "ticket:" + hex.EncodeToString(s.Derive("principal", t.Name, t.Details[0])[:8])
	return &access.Principal{Name: name, Grants: t.Grants(), Details: t.Details, Public: true}, nil
}

func ticketError(reason error) error {
	return serve.Errorf(serve.Unauthenticated, "%v: get a new one from the service that has issued it", reason)
}

// HolderOf returns the ticket user and size limit of a principal. p may be nil.
func HolderOf(p *access.Principal) Holder {
	if p == nil || len(p.Details) == 0 {
		return Holder{}
	}
	maxBytes, _ := strconv.ParseInt(p.Details[1], 10, 64) // cannot fail: Signer.Ticket formatted the value
	return Holder{p.Details[0], maxBytes, p.ReadOnly()}
}

// UploadURLPrincipal returns the principal to pass to serve.Trust after an upload URL has been verified. All uploads with the same
// space and owner count against the same memory and connection limits.
func UploadURLPrincipal(space, owner string) *access.Principal {
	return &access.Principal{Name: "guest:" + space + "\x00" + owner, Public: true}
}
