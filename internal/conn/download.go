package conn

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
)

// Download streams the content at an HTTP path. The content must be immutable. The caller must close the reader, and ctx also applies
// to its reads. After a failure the download resumes, on any node, and gives up only after Config.Timeout without progress.
func (c *Conn) Download(ctx context.Context, path string) (io.ReadCloser, error) {
	d := &download{ctx: ctx, transfer: c.NewTransfer(), path: path}
	if err := d.connect(); err != nil {
		return nil, err
	}
	return d, nil
}

// download is a reader that resumes with a range request when its connection fails.
type download struct {
	ctx      context.Context
	transfer *Transfer
	path     string

	body   io.ReadCloser
	offset int64
	err    error
}

// connect requests the content from d.offset on. The content is immutable, so the response is consistent with the bytes already read.
func (d *download) connect() error {
	header := make(http.Header)
	if d.offset > 0 {
		header.Set("Range", fmt.Sprintf("bytes=%d-", d.offset))
	}

	for {
		resp, err := d.transfer.Send(d.ctx, http.MethodGet, d.path, header, nil, 0)
		switch {
		case err == nil && d.offset > 0 && resp.StatusCode != http.StatusPartialContent:
			_ = resp.Body.Close()
			return fmt.Errorf("%w: cannot resume the download: a proxy ignores the Range header", ErrUnavailable)
		case err == nil:
			d.body = resp.Body
			return nil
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
		d.offset += int64(n)
		if n > 0 {
			d.transfer.RecordProgress()
		}

		if errors.Is(err, io.EOF) {
			return n, io.EOF
		}
		if err == nil {
			return n, nil
		}
		if n > 0 { // deliver the bytes first; the next read gets the error again
			return n, nil
		}

		_ = d.body.Close()
		d.err = d.transfer.Retry(d.ctx, fmt.Errorf("%w: %w", ErrUnavailable, err))
		if d.err == nil {
			d.err = d.connect()
		}
	}

	return 0, fmt.Errorf("read a file at byte %d: %w", d.offset, d.err)
}

// Close implements io.Closer.
func (d *download) Close() error {
	d.err = ErrClosed
	return d.body.Close()
}
