package files

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync/atomic"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// UploadOptions describe a new file.
type UploadOptions struct {
	// Name is the file name that downloads suggest. It need not be unique.
	Name string
	// Owner is the user who can manage the file with a ticket.
	Owner string
	// Metadata holds custom key-value pairs, up to 4 KiB in total. Keys must be ASCII without spaces or commas.
	Metadata map[string]string
	// SHA256 is the expected digest of the content in hex. The file is rejected if its digest differs.
	SHA256 string
	// Key is an idempotency key that lets a later call, even from another process, resume the upload. Calls with the same
	// credential and key must have the same arguments and content. If the file was deleted, they fail with client.ErrNotFound
	// until the key expires after a day.
	Key string
	// Progress is called with the total number of bytes sent, possibly from another goroutine. The total can decrease when the upload
	// resumes after a failure.
	Progress func(sent int64)
}

// Upload stores size bytes of content as a new file in the space. After a failure it resumes at any node, and gives up only when
// no byte was stored for client.Config.Timeout. The file may still be Processing when Upload returns.
//
// The error is client.ErrExhausted if the file is too large or exceeds the quota, and client.ErrInvalid if its type or digest is
// rejected, or if content cannot be read.
func (s *Space) Upload(ctx context.Context, content io.ReaderAt, size int64, opts *UploadOptions) (*File, error) {
	o := valueOf(opts)
	u := &upload{transfer: s.service.c.NewTransfer(), content: content, size: size, progress: o.Progress}
	header, err := creationHeader(size, o)
	if err != nil {
		return nil, err
	}

	path := "/api/v1/spaces/" + url.PathEscape(s.name) + "/uploads"
	if o.Owner != "" {
		path += "?owner=" + url.QueryEscape(o.Owner)
	}

	for err := u.create(ctx, path, header); err != nil; err = u.create(ctx, path, header) {
		if err := u.transfer.Retry(ctx, err); err != nil {
			return nil, fmt.Errorf("create an upload: %w", err)
		}
	}

	// The server's offset is known to be 0 only on the first attempt of a new upload. With a Key, the upload may already exist.
	for offsetKnown := o.Key == ""; u.offset < size; offsetKnown = false {
		if err := u.send(ctx, offsetKnown); err != nil {
			if err := u.transfer.Retry(ctx, err); err != nil {
				return nil, fmt.Errorf("upload the file %s: %w", u.id, err)
			}
		}
	}
	return s.service.Get(ctx, u.id)
}

// generatedKeyTTL is the TTL of the idempotency key of an upload without UploadOptions.Key, in seconds.
const generatedKeyTTL = "300"

// creationHeader builds the header of the tus request that creates an upload.
func creationHeader(size int64, o UploadOptions) (http.Header, error) {
	metadata := make(map[string]string)
	maps.Copy(metadata, o.Metadata)

	for key, value := range map[string]string{"filename": o.Name, "sha256": o.SHA256} {
		if value != "" {
			metadata[key] = value
		}
	}

	var entries []string
	for key, value := range metadata {
		if key == "" || strings.ContainsFunc(key, func(r rune) bool { return r <= ' ' || r == ',' || r > '~' }) {
			return nil, fmt.Errorf("%w: the key %q of the metadata must be ASCII without spaces and commas", conn.ErrInvalid, key)
		}
		entries = append(entries, key+" "+base64.StdEncoding.EncodeToString([]byte(value)))
	}

	header := tusHeader("Upload-Length", strconv.FormatInt(size, 10), "Upload-Metadata", strings.Join(entries, ","), options.HeaderKey, o.Key)
	if o.Key == "" {
		header.Set(options.HeaderKey, rand.Text())
		header.Set(options.HeaderTTL, generatedKeyTTL)
	}
	return header, nil
}

// tusHeader builds the header of a tus request from alternating names and values.
func tusHeader(pairs ...string) http.Header {
	header := http.Header{"Tus-Resumable": {"1.0.0"}}
	for i := 0; i < len(pairs); i += 2 {
		header.Set(pairs[i], pairs[i+1])
	}
	return header
}

// upload is the client side of one tus upload.
type upload struct {
	transfer *conn.Transfer
	content  io.ReaderAt
	size     int64
	progress func(int64)

	id, path string
	offset   int64 // last offset acknowledged by a node
}

// create makes one attempt to create the upload, and sets u.id and u.path.
func (u *upload) create(ctx context.Context, path string, header http.Header) error {
	resp, err := u.transfer.Send(ctx, http.MethodPost, path, header, nil, 0)
	if err != nil {
		return err
	}

	defer resp.Body.Close()

	// The SDK talks to the nodes directly, so it drops the host and any path prefix of --public-url.
	location := resp.Header.Get("Location")
	start := strings.LastIndex(location, "/api/v1/uploads/")
	if start < 0 {
		return fmt.Errorf("%w: the node returned an invalid Location", conn.ErrInternal)
	}

	u.id = resp.Header.Get(filespb.HeaderFileID)
	u.path = location[start:]
	u.transfer.RecordProgress()
	return nil
}

// send uploads the remaining content. Unless offsetKnown is set, it first fetches the current offset.
func (u *upload) send(ctx context.Context, offsetKnown bool) error {
	if !offsetKnown {
		if err := u.exchange(ctx, http.MethodHead, tusHeader(), nil, 0); err != nil || u.offset == u.size {
			return err
		}
	}

	body := &bodyReader{SectionReader: io.NewSectionReader(u.content, u.offset, u.size-u.offset), sent: u.offset, end: u.size, progress: u.progress}
	header := tusHeader("Content-Type", "application/offset+octet-stream", "Upload-Offset", strconv.FormatInt(u.offset, 10))

	err := u.exchange(ctx, http.MethodPatch, header, body, body.Size())
	if failure := body.err.Load(); failure != nil {
		return fmt.Errorf("%w: read the content: %w", conn.ErrInvalid, *failure)
	}
	return err
}

// exchange sends one HEAD or PATCH request to the upload URL, and updates u.offset from the response.
func (u *upload) exchange(ctx context.Context, method string, header http.Header, body io.Reader, size int64) error {
	resp, err := u.transfer.Send(ctx, method, u.path, header, body, size)
	switch statusErr, _ := errors.AsType[*conn.StatusError](err); {
	case statusErr != nil && statusErr.Status == http.StatusConflict: // a delayed attempt has taken over, or has advanced the offset
		return fmt.Errorf("%w: %s", conn.ErrUnavailable, statusErr.Detail)
	case statusErr != nil && statusErr.Status == http.StatusGone:
		return fmt.Errorf("%w: the file was rejected; its description has the reason", conn.ErrInvalid)
	case err != nil:
		return err
	}

	defer resp.Body.Close()
	offset, err := strconv.ParseInt(resp.Header.Get("Upload-Offset"), 10, 64)
	if err != nil || offset < u.offset || offset > u.size {
		return fmt.Errorf("%w: the node returned the offset %q after %d", conn.ErrInternal, resp.Header.Get("Upload-Offset"), u.offset)
	}
	if offset > u.offset {
		u.transfer.RecordProgress()
	}

	u.offset = offset
	return nil
}

// bodyReader is a request body that records errors from reading the content. Unlike network errors, read errors are not retried.
type bodyReader struct {
	*io.SectionReader
	sent, end int64 // current offset in the content, and its total size
	progress  func(int64)
	err       atomic.Pointer[error]
}

func (s *bodyReader) Read(p []byte) (int, error) {
	n, err := s.SectionReader.Read(p)
	s.sent += int64(n)
	if s.progress != nil {
		s.progress(s.sent)
	}
	if err != nil && s.sent < s.end {
		s.err.Store(&err)
	}
	return n, err
}
