package files

import (
	"context"
	"iter"
	"time"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Space is a handle for the files of one space. It is safe for concurrent use.
type Space struct {
	service *Service
	name    string
}

// Space returns a handle for a space, without calling the cluster. Create the space with [Service.ConfigureSpace].
func (s *Service) Space(name string) *Space { return &Space{service: s, name: name} }

// ListOptions select the files that match all given fields. An empty field is not a filter, so check that a user id is not empty
// before using it as Owner.
type ListOptions struct {
	// Name is the whole file name, and NameContains a part of it. Both ignore case. Only Name has an index.
	Name, NameContains string

	Owner string
	Tag   string
	// ContentType is a type such as "image/png" or "image/*".
	ContentType string
	// SHA256 is the digest of the content, in hex.
	SHA256 string
	// Word is a search term that a processing step has extracted.
	Word string
	// PageSize is the number of files to fetch per request. The default is 100, the maximum 1000.
	PageSize uint32
}

// List yields the files of the space, newest first. It reads one page at a time, so the result is not a consistent snapshot.
func (s *Space) List(ctx context.Context, opts *ListOptions) iter.Seq2[*File, error] {
	o := valueOf(opts)
	infos := conn.Pages("", func(token string) ([]*filespb.FileInfo, string, error) {
		resp, err := s.service.api.ListFiles(ctx, &filespb.ListFilesRequest{
			Space:        s.name,
			Name:         o.Name,
			NameContains: o.NameContains,
			Owner:        o.Owner,
			Tag:          o.Tag,
			Type:         o.ContentType,
			Sha256:       o.SHA256,
			Word:         o.Word,
			PageSize:     o.PageSize,
			PageToken:    token,
		})
		return resp.GetFiles(), resp.GetNextPageToken(), err
	})
	return conn.Convert(infos, fileOf)
}

// ListDamagedOptions are the options of [Space.ListDamaged].
type ListDamagedOptions struct {
	// Full verifies every byte. By default, only the end of each object is read, which finds missing and truncated objects.
	Full bool
}

// ListDamaged reads the stored content of the space's files, and yields those whose content or derived files are missing or corrupt,
// newest first. It needs the role admin, and makes at least one request to the bucket for each object.
func (s *Space) ListDamaged(ctx context.Context, opts *ListDamagedOptions) iter.Seq2[*File, error] {
	infos := conn.Pages("", func(token string) ([]*filespb.FileInfo, string, error) {
		resp, err := s.service.api.ListDamagedFiles(ctx, &filespb.ListDamagedFilesRequest{Space: s.name, Full: valueOf(opts).Full, PageToken: token})
		return resp.GetFiles(), resp.GetNextPageToken(), err
	})
	return conn.Convert(infos, fileOf)
}

// GetUsage returns a [filespb.FileUsage] with what the space stores, and its daily uploads of the last 30 days.
func (s *Space) GetUsage(ctx context.Context) (*filespb.FileUsage, error) {
	return s.service.api.GetUsage(ctx, &filespb.FileSpaceRequest{Space: s.name})
}

// OwnerUsage is what one owner stores in a space.
type OwnerUsage struct {
	// Files and Bytes are the number and total size of the completely uploaded files.
	Files, Bytes int64
	// Uploading is the number of unfinished uploads.
	Uploading int64
	// UsedBytes counts against QuotaBytes. It is Bytes plus the declared lengths of unfinished uploads.
	UsedBytes int64
	// QuotaBytes is the space's OwnerQuotaBytes. 0 means no limit.
	QuotaBytes int64
}

// GetOwnerUsage returns what one owner stores in the space. It is zero for an owner without files.
func (s *Space) GetOwnerUsage(ctx context.Context, owner string) (*OwnerUsage, error) {
	u, err := s.service.api.GetOwnerUsage(ctx, &filespb.FileOwnerRequest{Space: s.name, Owner: owner})
	if err != nil {
		return nil, err
	}
	return &OwnerUsage{Files: u.Files, Bytes: u.Bytes, Uploading: u.Uploading, UsedBytes: u.UsedBytes, QuotaBytes: u.QuotaBytes}, nil
}

// Ticket is a short-lived signed token for one user's browser.
type Ticket struct {
	// Token is sent as "Authorization: Bearer". Requests that only read also accept it as ?ticket=.
	Token     string
	ExpiresAt time.Time
}

// CreateTicketOptions are the options of [Space.CreateTicket].
type CreateTicketOptions struct {
	// ExpiresIn is the lifetime of the ticket, up to 7 days. The default is an hour.
	ExpiresIn time.Duration
	// MaxBytes limits the size of each upload. If it is 0, only the limit of the space applies: give a user who may not
	// upload a ReadOnly ticket.
	MaxBytes int64
	// ReadOnly limits the ticket to listing and downloading. For links and images, prefer [Space.SignURLs].
	ReadOnly bool
}

// CreateTicket returns a token that lets a user upload to the space and manage their own files there.
func (s *Space) CreateTicket(ctx context.Context, userID string, opts *CreateTicketOptions) (*Ticket, error) {
	o := valueOf(opts)
	ticket, err := s.service.api.CreateTicket(ctx, &filespb.FileTicketRequest{
		Space:     s.name,
		UserId:    userID,
		ExpiresIn: conn.FloatSeconds(o.ExpiresIn),
		MaxBytes:  o.MaxBytes,
		ReadOnly:  o.ReadOnly,
	})
	if o.ReadOnly {
		ticket, err = conn.RequireReadOnly(ticket, err)
	}
	if err != nil {
		return nil, err
	}
	return &Ticket{Token: ticket.Ticket, ExpiresAt: conn.TimeOf(ticket.ExpiresAt)}, nil
}
