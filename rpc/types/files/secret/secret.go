// Package secret makes and checks what gives access to files without an API key: tickets, and the URLs of uploads and shares.
// All are signed with a key from the catalog, so nothing of them is stored.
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

// Area is the area of the grants for files. They name spaces.
const Area = "files"

// The beginnings of the secret paths.
const (
	UploadPath = "/api/v1/uploads/"
	SharePath  = "/api/v1/shares/"
)

// ShareIDSize is the size of the id of a share in bytes.
const ShareIDSize = 8

// Settings has the signing keys. They are stored with the first space, so they also say that files are in use.
var Settings = ticket.Settings("key of file tickets")

// Signer is safe for concurrent use.
type Signer struct {
	*ticket.Keeper
	base string
}

// Open follows the key until Close is called.
func Open(env serve.Env) (*Signer, error) {
	keeper, err := ticket.Keep(env, Settings)
	return &Signer{keeper, env.Web.PublicURL}, err
}

// Derive returns 16 bytes that only the cluster can compute from some texts, of which only the last may contain a NUL.
// They stay the same when the signing key is rotated.
func (s *Signer) Derive(purpose string, texts ...string) []byte {
	return derive(s.Secret(), purpose, texts...)
}

func derive(key []byte, purpose string, texts ...string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(purpose + "\x00" + strings.Join(texts, "\x00")))
	return mac.Sum(nil)[:machine.IDSize]
}

// KeyOf returns what stands for an idempotency key of the caller in the rows of a space, or nil if there is no key.
func (s *Signer) KeyOf(ctx context.Context, f *state.File, key string) []byte {
	if key == "" {
		return nil
	}
	return s.Derive("key", access.From(ctx).Name, f.Space, f.Owner, key)
}

// token returns ids with their signature.
func token(key []byte, purpose string, ids []byte) string {
	return hex.EncodeToString(ids) + "." + hex.EncodeToString(derive(key, purpose, string(ids)))
}

// open is the inverse of token.
func (s *Signer) open(purpose, given string, size int) (ids []byte, ok bool) {
	text, _, _ := strings.Cut(given, ".")
	ids, err := hex.DecodeString(text)
	if err != nil || len(ids) != size {
		return nil, false
	}

	hasSigned := func(key []byte) bool { return hmac.Equal([]byte(given), []byte(token(key, purpose, ids))) }
	return ids, slices.ContainsFunc(s.Keys(), hasSigned)
}

// UploadToken returns what follows UploadPath in the URL of an upload.
func (s *Signer) UploadToken(file []byte) string { return token(s.SigningKey(), "upload", file) }

// UploadOf is the inverse of UploadToken.
func (s *Signer) UploadOf(token string) (file []byte, ok bool) {
	return s.open("upload", token, machine.IDSize)
}

// ShareURL returns the URL of a share.
func (s *Signer) ShareURL(file, share []byte) string {
	return s.base + SharePath + token(s.SigningKey(), "share", []byte(string(file)+string(share)))
}

// ShareOf returns the ids in what follows SharePath.
func (s *Signer) ShareOf(token string) (file, share []byte, ok bool) {
	ids, ok := s.open("share", token, machine.IDSize+ShareIDSize)
	if !ok {
		return nil, nil, false
	}
	return ids[:machine.IDSize], ids[machine.IDSize:], true
}

// ContentURL returns the URL of a file, or of one of its derived files if a name is given. Names need no escaping.
func (s *Signer) ContentURL(space *pb.FileSpace, file []byte, derived string) string {
	url := cmp.Or(space.CdnUrl, s.base) + "/api/v1/files/" + hex.EncodeToString(file)
	if derived == "" {
		return url + "/content"
	}
	return url + "/derived/" + derived
}

const userAction = "user"

// Holder is the user of a ticket. The zero value stands for callers with another credential.
type Holder struct {
	User string
	// MaxBytes is the size of the largest file, or 0 to use the limit of the space.
	MaxBytes int64
}

// Ticket returns a ticket for a user in a space.
func (s *Signer) Ticket(space, epoch string, h Holder, expires time.Time) string {
	details := []string{h.User, strconv.FormatInt(h.MaxBytes, 10), epoch}
	return s.Sign(ticket.Ticket{Area: Area, Action: userAction, Name: space, Details: details, Expires: expires})
}

// Redeem returns the principal of a ticket whose space still has its epoch. A transfer that has begun may outlast its ticket.
func (s *Signer) Redeem(ctx context.Context, text string, epochOf func(ctx context.Context, space string) (string, error)) (*access.Principal, error) {
	if err := s.AwaitKey(ctx); err != nil {
		return nil, err
	}

	t, err := s.Verify(Area, userAction, text)
	if err != nil {
		return nil, refuseTicket(err)
	}

	epoch, err := epochOf(ctx, t.Name)
	if err != nil {
		return nil, err
	}
	if t.Details[2] != epoch {
		return nil, refuseTicket(ticket.ErrExpired)
	}

	// The name appears in the audit log, so it must not be the user's id.
	name := "ticket:" + hex.EncodeToString(s.Derive("principal", t.Name, t.Details[0])[:8])
	return &access.Principal{Name: name, Grants: []access.Grant{{Role: access.Write, Area: Area, Pattern: t.Name}}, Details: t.Details, Public: true}, nil
}

func refuseTicket(reason error) error {
	return serve.Errorf(serve.Unauthenticated, "%v: get a new one from the service that has issued it", reason)
}

// HolderOf returns the Holder of a principal, which may be nil.
func HolderOf(p *access.Principal) Holder {
	if p == nil || len(p.Details) == 0 {
		return Holder{}
	}
	maxBytes, _ := strconv.ParseInt(p.Details[1], 10, 64) // Ticket has written it
	return Holder{p.Details[0], maxBytes}
}

// Guest returns the principal for serve.Trust when the URL of an upload was accepted. The uploads of a user, or else of a space,
// have one account.
func Guest(space, owner string) *access.Principal {
	return &access.Principal{Name: "guest:" + space + "\x00" + owner, Public: true}
}
