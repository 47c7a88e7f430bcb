package files

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// ErrWaiting means that a file is not served yet, because its scan or the check of its digest has not ended.
var ErrWaiting = errors.New("holdfast: the file is not ready")

// OpenOption is Derived or Unscanned.
type OpenOption interface{ apply(*url.URL) }

type (
	// Derived makes Open read the derived file with this name, such as thumbnail.jpg.
	Derived string
	// Unscanned lets an admin read a file that was not scanned, or has a virus.
	Unscanned struct{}
)

func (name Derived) apply(u *url.URL) { u.Opaque = "derived/" + url.PathEscape(string(name)) }
func (Unscanned) apply(u *url.URL)    { u.RawQuery = "unscanned=true" }

func filePath(id string, options ...OpenOption) string {
	end := &url.URL{Opaque: "content"}
	for _, o := range options {
		o.apply(end)
	}
	return "/api/v1/files/" + url.PathEscape(id) + "/" + end.String()
}

// Open returns the content of a file, which the caller must close. ctx also applies to the reads. After a failure they go on at
// any node, and give up only when no byte has arrived for client.Config.Timeout.
func (f *Files) Open(ctx context.Context, id string, options ...OpenOption) (io.ReadCloser, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the id of the file is empty", conn.ErrInvalid)
	}
	d := &download{ctx: ctx, transfer: f.c.NewTransfer(), path: filePath(id, options...)}
	if err := d.connect(); err != nil {
		return nil, fmt.Errorf("open the file %s: %w", id, err)
	}
	return d, nil
}

type download struct {
	ctx      context.Context
	transfer *conn.Transfer
	path     string

	body   io.ReadCloser
	offset int64
	err    error
}

// connect asks for the bytes from the offset on. Content never changes, so they fit to the earlier ones.
func (d *download) connect() error {
	header := make(http.Header)
	if d.offset > 0 {
		header.Set("Range", fmt.Sprintf("bytes=%d-", d.offset))
	}
	for {
		r, err := d.transfer.Send(d.ctx, http.MethodGet, d.path, header, nil, 0)
		switch refusal, _ := errors.AsType[*conn.StatusError](err); {
		case err == nil && d.offset > 0 && r.StatusCode != http.StatusPartialContent:
			_ = r.Body.Close()
			return errors.New("cannot resume, because a proxy ignores the header Range")
		case err == nil:
			d.body = r.Body
			return nil
		case refusal != nil && refusal.Status == http.StatusForbidden && refusal.IsTemporary:
			return fmt.Errorf("%w: %s", ErrWaiting, refusal.Detail)
		}
		if err := d.transfer.Retry(d.ctx, err); err != nil {
			return err
		}
	}
}

// Read implements io.Reader.
func (d *download) Read(p []byte) (int, error) {
	for d.err == nil {
		n, err := d.body.Read(p)
		if d.offset += int64(n); n > 0 {
			d.transfer.Progress()
		}
		if errors.Is(err, io.EOF) {
			return n, io.EOF
		}
		if err == nil || n > 0 { // the next read gets the error again
			return n, nil
		}
		_ = d.body.Close()
		if d.err = d.transfer.Retry(d.ctx, fmt.Errorf("%w: %w", conn.ErrUnavailable, err)); d.err == nil {
			d.err = d.connect()
		}
	}
	return 0, fmt.Errorf("read a file at byte %d: %w", d.offset, d.err)
}

// Close implements io.Closer.
func (d *download) Close() error {
	d.err = conn.ErrClosed
	return d.body.Close()
}
