package links

import (
	"context"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
)

// ImageFormat is the file format of a QR code.
type ImageFormat string

// The image formats.
const (
	PNG  ImageFormat = "png"
	SVG  ImageFormat = "svg"
	Text ImageFormat = "text" // for terminals with a dark background
)

// ErrorCorrection is the error correction level of a QR code.
type ErrorCorrection string

// The error correction levels, which tolerate about 7%, 15%, 25% and 30% damage.
const (
	CorrectionLow      ErrorCorrection = "L"
	CorrectionMedium   ErrorCorrection = "M"
	CorrectionQuartile ErrorCorrection = "Q"
	CorrectionHigh     ErrorCorrection = "H"
)

// GetQRCodeOptions are the options of [Service.GetQRCode].
type GetQRCodeOptions struct {
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
	// Format is PNG by default.
	Format ImageFormat
	// Size is the width and height in pixels, 50 to 2,048. The default is 300.
	Size int
	// ErrorCorrection is CorrectionMedium by default.
	ErrorCorrection ErrorCorrection
}

// Image is an encoded image.
type Image struct {
	// ContentType is the media type of Data, such as image/png.
	ContentType string
	Data        []byte
}

// GetQRCode returns the short URL of a link as a QR code. If there is no such link, the error is a client.ErrNotFound.
func (s *Service) GetQRCode(ctx context.Context, code string, opts *GetQRCodeOptions) (*Image, error) {
	o := orZero(opts)
	if err := checkUint32("Size", o.Size); err != nil {
		return nil, err
	}

	resp, err := s.api().QRCode(ctx, &linkspb.QRCodeRequest{
		ShortCode:       code,
		Domain:          o.Domain,
		Format:          string(o.Format),
		Size:            uint32(o.Size),
		ErrorCorrection: string(o.ErrorCorrection),
	})
	if err != nil {
		return nil, err
	}
	return &Image{ContentType: resp.ContentType, Data: resp.Data}, nil
}
