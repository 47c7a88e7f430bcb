package secret

import (
	"context"
	"errors"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/ticket"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// downloadAction is covered by the signature, so the token of a download URL is not valid as a user's ticket.
const downloadAction = "download"

// Download is what a signed download URL permits. The signature covers every field.
type Download struct {
	Space  string
	FileID string // in hex
	// Derived is the name of a derived file, or "" for the file itself.
	Derived string
	// Disposition, Filename and ContentType override the defaults of the response unless they are empty.
	Disposition, Filename, ContentType string
	// Expires has a resolution of seconds.
	Expires time.Time
}

// DownloadURL returns a signed URL. Equal downloads get equal URLs until the signing key is rotated. Call EnsureKey first.
func (s *Signer) DownloadURL(d Download) string {
	details := []string{d.FileID, d.Derived, d.Disposition, d.Filename, d.ContentType}
	return s.baseURL + SignedPath + s.Sign(ticket.Ticket{Area: Area, Action: downloadAction, Name: d.Space, Details: details, Expires: d.Expires})
}

// VerifyDownload decodes the token that follows SignedPath. The error is PermissionDenied if the token has expired, was changed, or
// was signed with a revoked key.
func (s *Signer) VerifyDownload(ctx context.Context, token string) (Download, error) {
	if err := s.AwaitKey(ctx); err != nil {
		return Download{}, err
	}

	t, err := s.Verify(Area, downloadAction, token)
	if errors.Is(err, ticket.ErrExpired) {
		return Download{}, serve.Errorf(serve.PermissionDenied, "the signed URL has expired: request a new one")
	}
	if err != nil {
		return Download{}, serve.Errorf(serve.PermissionDenied, "the signed URL is incomplete or was changed, or its signing key was revoked")
	}

	return Download{
		Space: t.Name, FileID: t.Details[0], Derived: t.Details[1],
		Disposition: t.Details[2], Filename: t.Details[3], ContentType: t.Details[4], Expires: t.Expires,
	}, nil
}
