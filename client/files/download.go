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

// ErrWaiting means that a file cannot be downloaded yet, because its virus scan or digest verification is pending. It also matches
// client.ErrConflict.
var ErrWaiting = fmt.Errorf("%w: the file is not ready", conn.ErrConflict)

// OpenOptions are the options of [Service.Open].
type OpenOptions struct {
	// Derived is the name of a derived file to read instead, such as "thumbnail.jpg".
	Derived string
	// Unscanned lets an admin read a file that was not scanned, or has a virus.
	Unscanned bool
}

func filePath(id string) string { return "/api/v1/files/" + url.PathEscape(id) }

func derivedPath(id, name string) string { return filePath(id) + "/derived/" + url.PathEscape(name) }

// Open returns the content of a file, which the caller must close. ctx also applies to reads. After a failure, the download resumes
// on any node. It fails only if no data has arrived for client.Config.Timeout.
//
// The error is [ErrWaiting] while the file's virus scan is pending, and client.ErrPermission if the scan has not found it clean.
func (s *Service) Open(ctx context.Context, id string, opts *OpenOptions) (io.ReadCloser, error) {
	if id == "" {
		return nil, fmt.Errorf("%w: the id of the file is empty", conn.ErrInvalid)
	}

	o := valueOf(opts)
	path := filePath(id) + "/content"
	if o.Derived != "" {
		path = derivedPath(id, o.Derived)
	}
	if o.Unscanned {
		path += "?unscanned=true"
	}

	content, err := s.c.Download(ctx, path)
	if statusErr, ok := errors.AsType[*conn.StatusError](err); ok && statusErr.Status == http.StatusForbidden && statusErr.IsTemporary {
		err = fmt.Errorf("%w: %s", ErrWaiting, statusErr.Detail)
	}
	if err != nil {
		return nil, fmt.Errorf("open the file %s: %w", id, err)
	}
	return content, nil
}
