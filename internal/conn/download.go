package conn

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
)

// Download returns the content at a path, which must never change. The caller must close it. ctx also applies to the reads. After a
// failure they go on at any node, and give up only when no byte has arrived for Config.Timeout.
func (c *Conn) Download(ctx context.Context, path string) (io.ReadCloser, error) {
	d := &download{ctx: ctx, transfer: c.NewTransfer(), path: path}
	if err := d.connect(); err != nil {
		return nil, err
	}
	return d, nil
}

type download struct {
	ctx      context.Context
	transfer *Transfer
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
		switch {
		case err == nil && d.offset > 0 && r.StatusCode != http.StatusPartialContent:
			_ = r.Body.Close()
			return errors.New("cannot resume, because a proxy ignores the header Range")
		case err == nil:
			d.body = r.Body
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
		if d.err = d.transfer.Retry(d.ctx, fmt.Errorf("%w: %w", ErrUnavailable, err)); d.err == nil {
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
