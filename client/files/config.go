package files

import (
	"context"
	"iter"
	"time"

	filespb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const day = 24 * time.Hour

// SpaceConfig holds the settings of a space. In [Service.ConfigureSpace], a nil field keeps its value, or gets the default if the space is
// new. To empty a list, give an empty slice that is not nil.
type SpaceConfig struct {
	// MaxBytes is the maximum size of a file. The default is 10 GiB.
	MaxBytes *int64
	// QuotaBytes is the maximum total size of all files; 0 means no limit. The default is 20 GiB, or 1 TiB if the nodes have a bucket.
	QuotaBytes *int64
	// OwnerQuotaBytes is the maximum total size of one owner's files. The default of 0 means no limit.
	OwnerQuotaBytes *int64
	// ContentTypes are the allowed types, such as "application/pdf" or "image/*". If there are none, all types are allowed.
	ContentTypes []string
	// TTL is the time after which new files are deleted, in whole days. The default of 0 means never.
	TTL *time.Duration
	// StorageClass is the storage class of new objects in the bucket, such as "STANDARD_IA".
	StorageClass *string

	// Steps are the processing steps of each new file: "scan", "image", "video", "text", or a step that your own workers run; see
	// [Queue].
	Steps []string
	// RequiredSteps are the entries of Steps that a file must pass before it is served. The scan is always required.
	RequiredSteps []string
	// Images are the images that the "image" step generates in addition to thumbnail.jpg.
	Images []ImageSize
	// ServeUnscanned serves the files that the virus scanner could not check.
	ServeUnscanned *bool

	// Public serves the content of all files without authentication, and lets it be cached.
	Public *bool
	// CDNURL is the base of the URLs of a public space's files.
	CDNURL *string

	// WebhookURL receives the events file.ready, file.refused and file.deleted. Only an admin of all spaces may set or read it.
	WebhookURL *string
	// WebhookSecret signs the events: "whsec_" followed by 24 to 64 bytes in base64. It is never returned. If it is empty, the stored
	// secret is kept.
	WebhookSecret string
	// WebhookPaused is true if "holdfast key revoke --pause" has paused the webhook. To resume it, put the WebhookURL with false. A
	// put cannot pause a webhook.
	WebhookPaused bool
}

// ImageSize describes a derived image. The image is scaled to fit, keeps its aspect ratio, and is never enlarged.
type ImageSize struct {
	// Name is the name of the derived file, such as "medium.jpg".
	Name string
	// Width and Height are the maximum in pixels. 0 means no limit.
	Width, Height uint32
	// Format follows the extension of Name by default, and is otherwise JPEG.
	Format ImageFormat
	// Crop scales the image to cover Width and Height, which are both required, and then crops it around its center.
	Crop bool
}

// ImageFormat is the encoding of a derived image.
type ImageFormat string

// The formats of derived images.
const (
	JPEG ImageFormat = "jpeg"
	PNG  ImageFormat = "png"
	WebP ImageFormat = "webp" // the worker needs libvips
)

// SpaceInfo describes a space.
type SpaceInfo struct {
	Name string
	SpaceConfig
	// Revision changes with every ConfigureSpace; see [SpaceOptions].
	Revision uint32
	// WebhookDelivery is the outcome of the most recent request to WebhookURL, or nil if there is none.
	WebhookDelivery *WebhookDelivery
}

// WebhookDelivery is the outcome of a request to a webhook.
type WebhookDelivery struct {
	State       WebhookState
	AttemptedAt time.Time
	// Error says why the request failed. It is empty after a success.
	Error string
}

// WebhookState is the health of a webhook.
type WebhookState string

// The states of a webhook.
const (
	WebhookOK          WebhookState = "ok"
	WebhookFailing     WebhookState = "failing"
	WebhookCircuitOpen WebhookState = "circuit_open" // the circuit breaker holds events back
)

func (c SpaceConfig) request(name string) (*filespb.FileSpace, error) {
	req := &filespb.FileSpace{
		Space:           name,
		MaxBytes:        c.MaxBytes,
		QuotaBytes:      c.QuotaBytes,
		OwnerQuotaBytes: c.OwnerQuotaBytes,
		Types:           c.ContentTypes,
		StorageClass:    c.StorageClass,
		Steps:           c.Steps,
		RequiredSteps:   c.RequiredSteps,
		ServeUnscanned:  c.ServeUnscanned,
		Public:          c.Public,
		CdnUrl:          c.CDNURL,
		WebhookUrl:      c.WebhookURL,
		WebhookSecret:   c.WebhookSecret,
		WebhookPaused:   c.WebhookPaused,
	}
	for _, size := range c.Images {
		req.Images = append(req.Images, &filespb.ImageSize{Name: size.Name, Width: size.Width, Height: size.Height, Format: string(size.Format), Crop: size.Crop})
	}

	if c.TTL != nil {
		days, err := conn.Whole("TTL", *c.TTL, day)
		if err != nil {
			return nil, err
		}
		req.ExpireDays = &days
	}

	// On the wire, an empty list is the same as an absent one, so the request names the lists to empty.
	if isEmptied(c.ContentTypes) {
		req.Clear = append(req.Clear, "types")
	}
	if isEmptied(c.Steps) {
		req.Clear = append(req.Clear, "steps")
	}
	if isEmptied(c.RequiredSteps) {
		req.Clear = append(req.Clear, "required_steps")
	}
	if isEmptied(c.Images) {
		req.Clear = append(req.Clear, "images")
	}
	return req, nil
}

func spaceInfoOf(space *filespb.FileSpace) *SpaceInfo {
	config := SpaceConfig{
		MaxBytes:        space.MaxBytes,
		QuotaBytes:      space.QuotaBytes,
		OwnerQuotaBytes: space.OwnerQuotaBytes,
		ContentTypes:    space.Types,
		StorageClass:    space.StorageClass,
		Steps:           space.Steps,
		RequiredSteps:   space.RequiredSteps,
		ServeUnscanned:  space.ServeUnscanned,
		Public:          space.Public,
		CDNURL:          space.CdnUrl,
		WebhookURL:      space.WebhookUrl,
		WebhookPaused:   space.WebhookPaused,
	}
	for _, size := range space.Images {
		config.Images = append(config.Images, ImageSize{Name: size.Name, Width: size.Width, Height: size.Height, Format: ImageFormat(size.Format), Crop: size.Crop})
	}
	if space.ExpireDays != nil {
		config.TTL = new(time.Duration(*space.ExpireDays) * day)
	}

	info := &SpaceInfo{Name: space.Space, SpaceConfig: config, Revision: space.GetRevision()}
	if d := space.WebhookDelivery; d != nil {
		info.WebhookDelivery = &WebhookDelivery{State: WebhookState(d.State), AttemptedAt: conn.TimeOf(d.AttemptedAt), Error: d.Error}
	}
	return info
}

// SpaceOptions are the options of [Service.ConfigureSpace] and [Service.DeleteSpace].
type SpaceOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the space has this revision. For ConfigureSpace, 0 means that
	// it must not exist.
	IfRevision *uint32
}

// ConfigureSpace creates a space, or changes the settings that config gives and keeps the others.
func (s *Service) ConfigureSpace(ctx context.Context, name string, config SpaceConfig, opts *SpaceOptions) (*SpaceInfo, error) {
	req, err := config.request(name)
	if err != nil {
		return nil, err
	}
	req.Revision = valueOf(opts).IfRevision

	space, err := s.api.PutSpace(ctx, req)
	if err != nil {
		return nil, err
	}
	return spaceInfoOf(space), nil
}

// GetSpace returns the settings of a space, or client.ErrNotFound.
func (s *Service) GetSpace(ctx context.Context, name string) (*SpaceInfo, error) {
	space, err := s.api.GetSpace(ctx, &filespb.FileSpaceRequest{Space: name})
	if err != nil {
		return nil, err
	}
	return spaceInfoOf(space), nil
}

// ListSpaces yields the spaces that the client may read, ordered by name.
func (s *Service) ListSpaces(ctx context.Context) iter.Seq2[*SpaceInfo, error] {
	spaces := conn.Pages("", func(token string) ([]*filespb.FileSpace, string, error) {
		resp, err := s.api.ListSpaces(ctx, &filespb.ListFileSpacesRequest{PageToken: token})
		return resp.GetSpaces(), resp.GetNextPageToken(), err
	})
	return conn.Convert(spaces, spaceInfoOf)
}

// DeleteSpace deletes a space. The error is client.ErrConflict if the space has files, and client.ErrNotFound if it does not exist.
func (s *Service) DeleteSpace(ctx context.Context, name string, opts *SpaceOptions) error {
	_, err := s.api.DeleteSpace(ctx, &filespb.DeleteFileSpaceRequest{Space: name, Revision: valueOf(opts).IfRevision})
	return err
}
