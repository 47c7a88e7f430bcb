package files

import (
	"context"
	"time"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Disposition tells a browser whether to display a download or to save it.
type Disposition string

// The dispositions of a download.
const (
	Inline     Disposition = "inline"     // display raster images, audio, video, PDF, JSON and plain text; save all other types
	Attachment Disposition = "attachment" // always save
)

// SignURLsOptions are the options of [Space.SignURLs].
type SignURLsOptions struct {
	// Derived is the name of a derived file to serve instead, such as "thumbnail.jpg".
	Derived string
	// ExpiresIn is the minimum lifetime of the URLs, up to 7 days. The default is an hour. The expiry is rounded up by at most a
	// quarter of this, so that repeated calls return the same URLs, which browsers can cache.
	ExpiresIn time.Duration
	// Disposition is by default Inline for raster images, audio and video, and otherwise Attachment.
	Disposition Disposition
	// Filename is the name under which a browser saves the download. The default is the name of the file.
	Filename string
	// ContentType replaces the type of the file. HTML, XML (including SVG) and multipart types are not allowed.
	ContentType string
}

// SignedURL is a read-only download URL for one file, like a presigned URL in S3.
type SignedURL struct {
	URL       string
	ExpiresAt time.Time
}

// SignURLs returns a URL for each of up to 1,000 files, in the order of fileIDs. It does not check that the files exist: the URL of
// a file that is missing, or is in another space, responds with 404.
func (s *Space) SignURLs(ctx context.Context, fileIDs []string, opts *SignURLsOptions) ([]SignedURL, error) {
	if len(fileIDs) == 0 {
		return nil, nil
	}

	o := valueOf(opts)
	resp, err := s.service.api.SignURLs(ctx, &filespb.SignFileURLsRequest{
		Space:       s.name,
		FileIds:     fileIDs,
		Derived:     o.Derived,
		ExpiresIn:   conn.FloatSeconds(o.ExpiresIn),
		Disposition: string(o.Disposition),
		Filename:    o.Filename,
		ContentType: o.ContentType,
	})
	if err != nil {
		return nil, err
	}

	urls := make([]SignedURL, len(resp.Urls))
	for i, url := range resp.Urls {
		urls[i] = SignedURL{URL: url, ExpiresAt: conn.TimeOf(resp.ExpiresAt)}
	}
	return urls, nil
}
