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

// ErrWaiting means that a file cannot be downloaded yet, because its virus scan or digest verification is pending.
var ErrWaiting = errors.New("holdfast: the file is not ready")

// OpenOption configures a call of Open. The options are Derived and Unscanned.
type OpenOption interface{ apply(*url.URL) }

type (
	// Derived makes Open read the derived file with this name, such as thumbnail.jpg.
	Derived string
	// Unscanned lets an admin read a file that was not scanned, or has a virus.
	Unscanned struct{}
)

func (name Derived) apply(u *url.URL) { u.Opaque = "derived/" + url.PathEscape(string(name)) }
func (Unscanned) apply(u *url.URL)    { u.RawQuery = "unscanned=true" }

// filePath returns the HTTP path and query for the content of a file, or of the derived file that options select.
func filePath(id string, options ...OpenOption) string {
	suffix := &url.URL{Opaque: "content"}
	for _, o := range options {
		o.apply(suffix)
	}
	return "/api/v1/files/" + url.PathEscape(id) + "/" + suffix.String()
}

// Open returns the content of a file, which the caller must close. ctx also applies to reads. After a failure, the download resumes
// on any node. It fails only if no data has arrived for client.Config.Timeout.
func (f *Files) Open(ctx context.Context, id string, options ...OpenOption) (io.ReadCloser, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the id of the file is empty", conn.ErrInvalid)
	}

	content, err := f.c.Download(ctx, filePath(id, options...))
	if statusErr, ok := errors.AsType[*conn.StatusError](err); ok && statusErr.Status == http.StatusForbidden && statusErr.IsTemporary {
		err = fmt.Errorf("%w: %s", ErrWaiting, statusErr.Detail)
	}
	if err != nil {
		return nil, fmt.Errorf("open the file %s: %w", id, err)
	}
	return content, nil
}
