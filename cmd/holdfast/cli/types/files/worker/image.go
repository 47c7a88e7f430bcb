package worker

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/bep/imagemeta"
	"github.com/gabriel-vasile/mimetype"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client/files"
)

const (
	maxImageBytes = 200 << 20
	maxSide       = 65_500 // pixels; the limit of libjpeg, which also bounds the memory that resizing allocates per column
	thumbnailSide = 256    // pixels
	quality       = 85     // of JPEG and WebP output, from 1 to 100

	// decoderTimeout and decoderMemoryLimit (in bytes) bound a decoder process and the programs that it runs.
	decoderTimeout     = 2 * time.Minute
	decoderMemoryLimit = 2 << 30
	// maxOutput is the maximum number of bytes that are read from a decoder process, vipsheader or ffprobe.
	maxOutput = 64 << 10
)

// inputFormat describes a content type that the image step accepts.
type inputFormat struct {
	// loader is the name of the libvips loader.
	loader string
	// exif is the container from which to read EXIF tags, or imagemeta.ImageFormatAuto if the format has none.
	exif imagemeta.ImageFormat
	// isBuiltIn is true if the worker can decode the format without libvips.
	isBuiltIn bool
}

func inputFormatOf(contentType string) (_ inputFormat, ok bool) {
	switch contentType {
	case "image/jpeg":
		return inputFormat{"jpegload", imagemeta.JPEG, true}, true
	case "image/png", "image/apng", "image/vnd.mozilla.apng":
		return inputFormat{"pngload", imagemeta.PNG, true}, true
	case "image/gif":
		return inputFormat{"gifload", imagemeta.ImageFormatAuto, true}, true
	case "image/webp":
		return inputFormat{"webpload", imagemeta.WebP, false}, true
	case "image/tiff":
		return inputFormat{"tiffload", imagemeta.TIFF, false}, true
	case "image/heic", "image/heic-sequence", "image/heif", "image/heif-sequence":
		return inputFormat{"heifload", imagemeta.HEIF, false}, true
	case "image/avif":
		return inputFormat{"heifload", imagemeta.AVIF, false}, true
	}
	return inputFormat{}, false
}

// decodeRequest is the worker's request to a decoder process.
type decodeRequest struct {
	Sizes         []files.ImageSize
	MaxMegapixels int
}

// requestFileName is the file in the decoder's directory that contains the decodeRequest. derivedPrefix starts the name of each
// derived file, so that it cannot collide with the request or the input.
const requestFileName, derivedPrefix = "request.json", "derived-"

// convertImage implements the "image" processing step. It runs a decoder process, and uploads the resized images that the process writes.
func convertImage(ctx context.Context, j *job) (*stepReport, error) {
	if _, ok := inputFormatOf(j.file.ContentType); !ok {
		return newReport(files.Skipped, "the worker cannot decode %s", j.file.ContentType), nil
	}
	if j.file.Size > maxImageBytes {
		return newReport(files.Failed, "the image has more than %d MiB", maxImageBytes>>20), nil
	}

	space, err := j.files.GetSpace(ctx, j.file.Space)
	if err != nil {
		return nil, err
	}

	req := decodeRequest{space.Images, j.MaxMegapixels}
	if !slices.ContainsFunc(req.Sizes, func(size files.ImageSize) bool { return size.Name == pb.Thumbnail }) {
		req.Sizes = append(req.Sizes, files.ImageSize{Name: pb.Thumbnail, Width: thumbnailSide, Height: thumbnailSide})
	}

	text, err := json.Marshal(req)
	if err := errors.Join(err, os.WriteFile(filepath.Join(j.dir, requestFileName), text, 0o600), j.download(ctx)); err != nil {
		return nil, err
	}

	decodeCtx, cancel := context.WithTimeout(ctx, decoderTimeout)
	defer cancel()

	output, err := j.execute(decodeCtx, maxOutput, j.Decoder[0], j.Decoder[1:]...)
	if decodeCtx.Err() != nil {
		return newReport(files.Failed, "decoding took longer than %v", decoderTimeout), nil
	}

	var report stepReport
	if err := cmp.Or(err, json.Unmarshal(output, &report)); err != nil {
		return newReport(files.Failed, "%v", err), nil
	}
	if report.State != files.Done {
		return &report, nil
	}

	// A size that the decoder skipped has no file. The report's reason names it.
	for _, size := range req.Sizes {
		if err := j.putDerived(ctx, size.Name); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
	}
	return &report, nil
}

// DecodeImage reads an image and a decodeRequest from the current directory, writes the derived images there, and prints the step's
// report to out as JSON. It must run in its own process, so that a malicious image cannot exhaust the worker's memory or hang it.
func DecodeImage(ctx context.Context, out io.Writer) error {
	// vips inherits the limit. Setrlimit fails only if the limit is already lower.
	_ = syscall.Setrlimit(syscall.RLIMIT_DATA, &syscall.Rlimit{Cur: decoderMemoryLimit, Max: decoderMemoryLimit})
	debug.SetMemoryLimit(decoderMemoryLimit / 2)

	var req decodeRequest
	text, err := os.ReadFile(requestFileName)
	if err := cmp.Or(err, json.Unmarshal(text, &req)); err != nil {
		return err
	}

	report, err := decode(ctx, req)
	if err != nil {
		report = newReport(files.Failed, "%v", err)
	}
	return json.NewEncoder(out).Encode(report)
}

// imageDecoder resizes the input file. The implementations are libvips and the built-in decoder. Both use only the first frame, because
// an animation could have any number of frames.
type imageDecoder interface {
	// dimensions returns the size in pixels after applying the EXIF orientation. It reads only the header.
	dimensions() (width, height int)
	// render writes an upright sRGB image without metadata to path.
	render(ctx context.Context, size files.ImageSize, path string) error
}

// decode writes the derived images of the input file to the current directory.
func decode(ctx context.Context, req decodeRequest) (*stepReport, error) {
	// The content selects the decoder, because a file's name and declared type come from a client.
	detected, err := mimetype.DetectFile(inputName)
	if err != nil {
		return nil, err
	}
	format, ok := inputFormatOf(detected.String())
	if !ok {
		return newReport(files.Skipped, "the worker cannot decode %s", detected), nil
	}

	metadata := readEXIF(format.exif)

	var decoder imageDecoder
	useVips := hasVips(ctx)
	switch {
	case useVips:
		decoder, err = openVips(ctx, format.loader)
	case format.isBuiltIn:
		decoder, err = openBuiltIn(metadata["exif.Orientation"])
	default:
		return newReport(files.Skipped, "%s needs %s on the worker", detected, vipsRequirement), nil
	}
	if err != nil {
		return nil, fmt.Errorf("cannot read the header of the image: %w", err)
	}

	width, height := decoder.dimensions()
	if min(width, height) < 1 || max(width, height) > maxSide || float64(width*height)/1e6 > float64(req.MaxMegapixels) {
		return nil, fmt.Errorf("the image has %d × %d pixels, but the maximum is %d megapixels (the worker's --max-megapixels) and %d pixels on a side",
			width, height, req.MaxMegapixels, maxSide)
	}
	metadata["width"] = strconv.Itoa(width)
	metadata["height"] = strconv.Itoa(height)

	var skipped []string
	for _, size := range req.Sizes {
		if size.Format == files.WebP && !useVips {
			skipped = append(skipped, size.Name)
			continue
		}
		if err := decoder.render(ctx, size, derivedPrefix+size.Name); err != nil {
			return nil, fmt.Errorf("cannot make %s: %w", size.Name, err)
		}
	}

	report := &stepReport{State: files.Done}
	if len(skipped) > 0 {
		report = newReport(files.Done, "WebP output needs %s on the worker; skipped %s", vipsRequirement, strings.Join(skipped, ", "))
	}
	report.Metadata = metadata
	return report, nil
}

// readEXIF returns selected EXIF tags of the input file. It omits the GPS location, because every reader of the file sees the metadata.
func readEXIF(format imagemeta.ImageFormat) map[string]string {
	const maxValue = 100 // bytes
	wanted := []string{"Orientation", "Make", "Model", "LensModel", "DateTimeOriginal", "ExposureTime", "FNumber", "ISO", "FocalLength"}
	tags := make(map[string]string)

	// Ignore errors: the image is still usable without its tags.
	input, err := os.Open(inputName)
	if err != nil {
		return tags
	}
	defer input.Close()

	_, _ = imagemeta.Decode(imagemeta.Options{
		R: input, ImageFormat: format, Sources: imagemeta.EXIF,
		HandleTag: func(tag imagemeta.TagInfo) error {
			// IFD1 describes the embedded preview, which may have a different orientation.
			if slices.Contains(wanted, tag.Tag) && !strings.HasPrefix(tag.Namespace, "IFD1") {
				tags["exif."+tag.Tag] = sanitizeText(fmt.Sprint(tag.Value), maxValue)
			}
			return nil
		},
	})

	return tags
}
