package files

import (
	"context"
	"time"

	"google.golang.org/grpc"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Service manages spaces, and acts on files by their id. It is safe for concurrent use.
type Service struct {
	c   *conn.Conn
	api filespb.FilesClient
}

// New returns the Service for the result of client.Client.Conn. Applications call client.Client.Files instead.
func New(cc grpc.ClientConnInterface) *Service {
	c := conn.Of(cc)
	return &Service{c: c, api: filespb.NewFilesClient(c.Retrying())}
}

// State is the stage of a file's lifecycle.
type State string

// The states of a file.
const (
	Uploading  State = filespb.Uploading  // content is still missing
	Processing State = filespb.Processing // a processing step has no result yet, or a required one has failed
	Ready      State = filespb.Ready      // every processing step has a result
	Refused    State = filespb.Refused    // the file was rejected because of its type or its digest, or by a step
)

// File describes a file. Use [Service.Open] to read its content.
type File struct {
	ID    string
	Space string
	Name  string
	// Owner is the user who can manage the file with a ticket.
	Owner string
	// Size is in bytes. It is 0 while the uploader has not declared the length.
	Size int64
	// Offset is the number of bytes received so far.
	Offset int64
	// SHA256 is the digest of the content, in hex. For a file that was concatenated from partial uploads, it is empty until a worker
	// has computed it.
	SHA256 string
	// ContentType is detected from the first bytes of the content.
	ContentType string
	// ServedType is the Content-Type of downloads, if [Service.Update] has set one.
	ServedType string

	State State
	// Reason says why a Refused file was rejected.
	Reason string
	// Scan is the result of the virus scan: Waiting, Clean, Infected or Unscanned. It is empty if the file has no "scan" step.
	Scan    StepState
	Steps   []Step
	Derived []DerivedFile

	// Metadata merges the uploader's metadata with that of the processing steps, which takes precedence.
	Metadata map[string]string
	Tags     []string
	// Readers are the users who may read the file with their tickets.
	Readers []string
	// Shares are the shares that can still be used, without their URLs.
	Shares []Share
	// URL is the download URL. Unless the space is public, it needs a credential.
	URL string

	CreatedAt time.Time
	// ExpiresAt is when the file will be deleted. It is zero if the file does not expire.
	ExpiresAt time.Time
	// RetainUntil is the time before which the file cannot be deleted, or zero.
	RetainUntil time.Time
}

func fileOf(info *filespb.FileInfo) *File {
	file := &File{
		ID:          info.FileId,
		Space:       info.Space,
		Name:        info.Name,
		Owner:       info.Owner,
		Size:        info.Size,
		Offset:      info.Offset,
		SHA256:      info.Sha256,
		ContentType: info.ContentType,
		ServedType:  info.ServedType,
		State:       State(info.State),
		Reason:      info.Reason,
		Scan:        StepState(info.Scan),
		Metadata:    info.Metadata,
		Tags:        info.Tags,
		Readers:     info.Readers,
		URL:         info.Url,
		CreatedAt:   conn.TimeOf(info.CreatedAt),
		ExpiresAt:   conn.TimeOf(info.ExpiresAt),
		RetainUntil: conn.TimeOf(info.RetainUntil),
	}

	for _, s := range info.Steps {
		file.Steps = append(file.Steps, Step{Name: s.Name, State: StepState(s.State), Reason: s.Reason, TaskID: s.TaskId, Run: s.Run})
	}
	for _, d := range info.Derived {
		file.Derived = append(file.Derived, DerivedFile{Name: d.Name, Size: d.Size, ContentType: d.ContentType, URL: d.Url})
	}
	for _, share := range info.Shares {
		file.Shares = append(file.Shares, *shareOf(share))
	}
	return file
}

// Get returns the description of a file. The error is client.ErrNotFound if the file does not exist, or if the client has no access
// to its space.
func (s *Service) Get(ctx context.Context, id string) (*File, error) {
	info, err := s.api.GetFile(ctx, &filespb.FileRequest{FileId: id})
	if err != nil {
		return nil, err
	}
	return fileOf(info), nil
}

// UpdateOptions are the fields that [Service.Update] replaces. A nil field keeps its value. An empty slice or map that is not nil, or
// a pointer to the zero time, removes the value.
type UpdateOptions struct {
	Name     *string
	Tags     []string
	Metadata map[string]string
	// Readers are the users who may read the file with their tickets.
	Readers []string
	// ExpiresAt is when the file will be deleted.
	ExpiresAt *time.Time
	// RetainUntil is the time before which the file cannot be deleted. Only an admin can move it earlier.
	RetainUntil *time.Time
	// ServedType is the Content-Type of downloads, such as "text/css". "" restores the detected type. HTML, XML (including SVG) and
	// multipart types are not allowed.
	ServedType *string
}

func (o *UpdateOptions) request(id string) *filespb.UpdateFileRequest {
	req := &filespb.UpdateFileRequest{
		FileId:      id,
		Name:        o.Name,
		ServedType:  o.ServedType,
		Tags:        o.Tags,
		Metadata:    o.Metadata,
		Readers:     o.Readers,
		ExpiresAt:   conn.Timestamp(valueOf(o.ExpiresAt)),
		RetainUntil: conn.Timestamp(valueOf(o.RetainUntil)),
	}

	// On the wire, an empty value is the same as an absent one, so the request names the fields to remove.
	if isEmptied(o.Tags) {
		req.Clear = append(req.Clear, "tags")
	}
	if o.Metadata != nil && len(o.Metadata) == 0 {
		req.Clear = append(req.Clear, "metadata")
	}
	if isEmptied(o.Readers) {
		req.Clear = append(req.Clear, "readers")
	}
	if o.ExpiresAt != nil && o.ExpiresAt.IsZero() {
		req.Clear = append(req.Clear, "expires_at")
	}
	if o.RetainUntil != nil && o.RetainUntil.IsZero() {
		req.Clear = append(req.Clear, "retain_until")
	}
	return req
}

// Update changes the given fields of a file. If no field is given, the error is client.ErrInvalid.
func (s *Service) Update(ctx context.Context, id string, opts *UpdateOptions) (*File, error) {
	o := valueOf(opts)
	info, err := s.api.UpdateFile(ctx, o.request(id))
	if err != nil {
		return nil, err
	}
	return fileOf(info), nil
}

// Delete deletes a file with its shares and derived files. Before the file's RetainUntil, the error is client.ErrConflict.
func (s *Service) Delete(ctx context.Context, id string) error {
	_, err := s.api.DeleteFile(ctx, &filespb.FileRequest{FileId: id})
	return err
}

// Share is a secret download URL for one file. Unlike a URL from [Space.SignURLs], it can be revoked and can have a download limit.
type Share struct {
	ID string
	// URL needs no credential. Only [Service.CreateShare] returns it.
	URL       string
	ExpiresAt time.Time
	// MaxDownloads is 0 if there is no limit.
	MaxDownloads uint32
	// Downloads is the number of downloads so far. They are counted only if there is a limit.
	Downloads uint32
}

func shareOf(share *filespb.FileShare) *Share {
	return &Share{
		ID:           share.ShareId,
		URL:          share.Url,
		ExpiresAt:    conn.TimeOf(share.ExpiresAt),
		MaxDownloads: share.MaxDownloads,
		Downloads:    share.Downloads,
	}
}

// CreateShareOptions are the options of [Service.CreateShare].
type CreateShareOptions struct {
	// ExpiresIn is the lifetime of the share. The default is a day.
	ExpiresIn time.Duration
	// MaxDownloads limits the number of downloads. A client's further range requests in the next hour belong to the same
	// download. By default, there is no limit.
	MaxDownloads uint32
}

// CreateShare creates a secret download URL for a file.
func (s *Service) CreateShare(ctx context.Context, fileID string, opts *CreateShareOptions) (*Share, error) {
	o := valueOf(opts)
	req := &filespb.CreateFileShareRequest{FileId: fileID, ExpiresIn: conn.FloatSeconds(o.ExpiresIn), MaxDownloads: o.MaxDownloads}
	share, err := s.api.CreateShare(ctx, req)
	if err != nil {
		return nil, err
	}
	return shareOf(share), nil
}

// DeleteShare revokes a share. Once it returns, no new download can start from the share's URL. Deleting a missing share is not an
// error, but if the file is missing, the error is client.ErrNotFound.
func (s *Service) DeleteShare(ctx context.Context, fileID, shareID string) error {
	_, err := s.api.DeleteShare(ctx, &filespb.FileShareRequest{FileId: fileID, ShareId: shareID})
	return err
}

// valueOf returns *p, or the zero value if p is nil.
func valueOf[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

// isEmptied reports whether list asks to remove all stored items. A nil list keeps them.
func isEmptied[T any](list []T) bool { return list != nil && len(list) == 0 }
