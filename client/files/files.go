// Package files uploads, downloads and manages files. To use it, call client.Client.Files.
//
// Content is transferred over the nodes' HTTP ports, with the client's credential and TLS settings; see client.Config.HTTPURLs.
// Uploads and downloads fail over to another node automatically.
package files

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The messages of the API. api/proto/holdfast/files describes their fields.
type (
	// File describes a file.
	File = pb.FileInfo
	// Space is a named container for files, with settings such as a quota, allowed content types and processing steps.
	Space = pb.FileSpace
	// ImageSize describes a derived image.
	ImageSize = pb.ImageSize
	// Usage reports how many files and bytes a space stores.
	Usage = pb.FileUsage
	// Share is a secret download URL for a file, similar to a presigned URL.
	Share = pb.FileShare
	// Ticket is a short-lived signed token for one user's browser.
	Ticket = pb.FileTicket
	// Query selects the files of a space.
	Query = pb.ListFilesRequest
	// Update specifies the fields of a file to replace or clear.
	Update = pb.UpdateFileRequest
	// Report is the result of a processing step, such as a virus scan or thumbnail generation.
	Report = pb.FileStepReport
	// Task is the JSON payload of a task in Queue.
	Task = pb.Task
)

// Queue is the name of the task queue for all processing steps. A task's type is the name of its step.
const Queue = pb.Queue

// The values of File.State.
const (
	Uploading  = pb.Uploading
	Processing = pb.Processing
	Ready      = pb.Ready
	Refused    = pb.Refused
)

// Files is the client for files. It is safe for concurrent use.
type Files struct {
	c   *conn.Conn
	api pb.FilesClient
}

// New is called by package client. Applications use client.Client.Files instead.
func New(c *conn.Conn) *Files { return &Files{c, pb.NewFilesClient(c.Retrying())} }

// PutSpace creates a space, or changes the settings that are given. To empty a list, name it in Clear. If Revision is set, the
// space must have that revision, or the error is an ErrConflict.
func (f *Files) PutSpace(ctx context.Context, space *Space) (*Space, error) {
	return f.api.PutSpace(ctx, space)
}

// Space returns the settings of a space.
func (f *Files) Space(ctx context.Context, name string) (*Space, error) {
	return f.api.GetSpace(ctx, &pb.FileSpaceRequest{Space: name})
}

// Spaces yields the spaces that the client may read, ordered by name. Iteration stops after an error.
func (f *Files) Spaces(ctx context.Context) iter.Seq2[*Space, error] {
	return conn.Pages("", func(token string) ([]*Space, string, error) {
		resp, err := f.api.ListSpaces(ctx, &pb.ListFileSpacesRequest{PageToken: token})
		return resp.GetSpaces(), resp.GetNextPageToken(), err
	})
}

// DeleteSpace deletes a space. If it has files, the error is an ErrConflict.
func (f *Files) DeleteSpace(ctx context.Context, name string) error {
	_, err := f.api.DeleteSpace(ctx, &pb.DeleteFileSpaceRequest{Space: name})
	return err
}

// DeleteSpaceIfRevision is like DeleteSpace, but returns an ErrConflict unless the space has the given revision.
func (f *Files) DeleteSpaceIfRevision(ctx context.Context, name string, revision uint32) error {
	_, err := f.api.DeleteSpace(ctx, &pb.DeleteFileSpaceRequest{Space: name, Revision: &revision})
	return err
}

// Usage returns a space's storage usage and its daily upload totals for the last 30 days.
func (f *Files) Usage(ctx context.Context, space string) (*Usage, error) {
	return f.api.GetUsage(ctx, &pb.FileSpaceRequest{Space: space})
}

// Ticket returns a token that lets a user upload to a space and manage their own files there. A lifetime of 0 means an hour.
// maxBytes limits the size of each file; with 0, only the limit of the space applies.
func (f *Files) Ticket(ctx context.Context, space, user string, lifetime time.Duration, maxBytes int64) (*Ticket, error) {
	req := &pb.FileTicketRequest{Space: space, UserId: user, ExpiresIn: lifetime.Seconds(), MaxBytes: maxBytes}
	return f.api.CreateTicket(ctx, req)
}

// ReadOnlyTicket is like Ticket, but the token can only list and download files. Use it in URLs, such as those of images.
func (f *Files) ReadOnlyTicket(ctx context.Context, space, user string, lifetime time.Duration) (*Ticket, error) {
	req := &pb.FileTicketRequest{Space: space, UserId: user, ExpiresIn: lifetime.Seconds(), ReadOnly: true}
	return conn.RequireReadOnly(f.api.CreateTicket(ctx, req))
}

// Get returns a file's metadata. Use Open to read its content.
func (f *Files) Get(ctx context.Context, id string) (*File, error) {
	return f.api.GetFile(ctx, &pb.FileRequest{FileId: id})
}

// List yields the files that match a query, newest first. It reads one page at a time, so the result is not a consistent snapshot.
// Iteration stops after an error.
func (f *Files) List(ctx context.Context, req *Query) iter.Seq2[*File, error] {
	return conn.Pages(req.PageToken, func(token string) ([]*File, string, error) {
		page := proto.CloneOf(req)
		page.PageToken = token
		resp, err := f.api.ListFiles(ctx, page)
		return resp.GetFiles(), resp.GetNextPageToken(), err
	})
}

// Update replaces the fields that are set in u, and clears those named in u.Clear.
func (f *Files) Update(ctx context.Context, u *Update) (*File, error) {
	return f.api.UpdateFile(ctx, u)
}

// Delete deletes a file with its share URLs and derived files. If the file's RetainUntil time has not passed, the error is an
// ErrConflict.
func (f *Files) Delete(ctx context.Context, id string) error {
	_, err := f.api.DeleteFile(ctx, &pb.FileRequest{FileId: id})
	return err
}

// Share creates a secret download URL for a file. A lifetime of 0 means one day. downloads limits how often the URL can be used; 0
// means unlimited.
func (f *Files) Share(ctx context.Context, id string, lifetime time.Duration, downloads uint32) (*Share, error) {
	req := &pb.CreateFileShareRequest{FileId: id, ExpiresIn: lifetime.Seconds(), MaxDownloads: downloads}
	return f.api.CreateShare(ctx, req)
}

// Unshare revokes a share URL. Once Unshare returns, no new download can start from that URL.
func (f *Files) Unshare(ctx context.Context, id, share string) error {
	_, err := f.api.DeleteShare(ctx, &pb.FileShareRequest{FileId: id, ShareId: share})
	return err
}

// Report stores the result of a processing step and returns the updated file. Once a step has a result, later reports are ignored.
func (f *Files) Report(ctx context.Context, r *Report) (*File, error) {
	return f.api.ReportStep(ctx, r)
}
