package links

import (
	"cmp"
	"context"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/qr"
)

// Sizes of QR codes, in pixels.
const minQRSize, defaultQRSize, maxQRSize = 50, 300, 2048

func (s *service) qrCode(ctx context.Context, req *pb.QRCodeRequest) (*pb.Image, error) {
	size := int(cmp.Or(req.Size, defaultQRSize))
	if size < minQRSize || size > maxQRSize {
		return nil, serve.Invalidf("size %d: use %d to %d pixels", size, minQRSize, maxQRSize)
	}

	l, err := s.resolve(ctx, &pb.ResolveRequest{ShortCode: req.ShortCode, Domain: req.Domain})
	if err != nil {
		return nil, err
	}

	code, err := qr.Encode(l.ShortUrl, cmp.Or(req.ErrorCorrection, "M"))
	if err != nil {
		return nil, serve.Invalidf("%v", err)
	}

	switch strings.ToLower(req.Format) {
	case "", "png":
		const compressorBytes = 1 << 20 // estimated memory of the PNG encoder
		if err := budget.FromContext(ctx).Reserve(ctx, int64(size*size)+compressorBytes); err != nil {
			return nil, err
		}

		data, err := code.PNG(size)
		if err != nil {
			return nil, serve.Invalidf("%v", err)
		}
		return &pb.Image{ContentType: "image/png", Data: data}, nil
	case "svg":
		return &pb.Image{ContentType: "image/svg+xml", Data: code.SVG(size)}, nil
	case "text":
		return &pb.Image{ContentType: "text/plain; charset=utf-8", Data: code.Text()}, nil
	}

	return nil, serve.Invalidf("format %.64q: use png, svg or text", req.Format)
}
