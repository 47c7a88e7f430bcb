package worker

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"image"
	"image/color"
	"image/draw"
	"image/gif"
	"image/jpeg"
	"image/png"
	"io"
	"math"
	"os"
	"path/filepath"
	"runtime/debug"
	"slices"
	"strconv"
	"syscall"
	"time"

	"github.com/bep/imagemeta"
	"github.com/kovidgoyal/imaging"
	"golang.org/x/image/bmp"
	"golang.org/x/image/tiff"
	"golang.org/x/image/webp"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/client/files"
)

const (
	maxPixels     = 50_000_000
	maxImageBytes = 200 << 20
	thumbnailSide = 256 // pixels
	jpegQuality   = 85
	maxSide       = 65_535 // in pixels; bounds the memory that resizing allocates per column
	// decoderTimeout and decoderMemoryLimit (in bytes) bound an image decoder process. maxOutput is the maximum number of bytes of
	// metadata that are read from a decoder process or from ffprobe.
	decoderTimeout, decoderMemoryLimit, maxOutput = 2 * time.Minute, 2 << 30, 64 << 10
)

// imageFormat holds the decoders for one content type. They decode only the first frame, because an animation could have any number of
// frames.
type imageFormat struct {
	header func(io.Reader) (image.Config, error)
	decode func(io.Reader) (image.Image, error)
	// meta is the format in which to read EXIF tags, or imagemeta.ImageFormatAuto if the content type has no EXIF.
	meta imagemeta.ImageFormat
}

func formatOf(contentType string) (_ imageFormat, isKnown bool) {
	f, isKnown := map[string]imageFormat{
		"image/jpeg": {jpeg.DecodeConfig, decodeJPEG, imagemeta.JPEG},
		"image/png":  {png.DecodeConfig, png.Decode, imagemeta.PNG},
		"image/apng": {png.DecodeConfig, png.Decode, imagemeta.PNG},
		"image/gif":  {gif.DecodeConfig, gif.Decode, imagemeta.ImageFormatAuto},
		"image/webp": {webp.DecodeConfig, webp.Decode, imagemeta.WebP},
		"image/tiff": {tiff.DecodeConfig, tiff.Decode, imagemeta.TIFF},
		"image/bmp":  {bmp.DecodeConfig, bmp.Decode, imagemeta.ImageFormatAuto},
	}[contentType]
	return f, isKnown
}

// decodeJPEG decodes a JPEG and applies its color profile, because derived images do not keep the profile.
func decodeJPEG(r io.Reader) (image.Image, error) {
	var consumed bytes.Buffer
	picture, err := imaging.Decode(io.TeeReader(r, &consumed), imaging.Backends(imaging.GO_IMAGE), imaging.AutoOrientation(false))
	if err != nil { // the color profile may be corrupt, so retry without it
		return jpeg.Decode(io.MultiReader(&consumed, r))
	}
	return picture, nil
}

// decodeRequest is the worker's request to a decoder process.
type decodeRequest struct {
	ContentType string
	Sizes       []files.ImageSize
}

// requestFileName is the file in the decoder's directory that contains the decodeRequest. derivedPrefix starts the name of each
// derived file, so that it cannot collide with the request or the input.
const requestFileName, derivedPrefix = "order.json", "derived-"

// convertImage implements the "image" processing step. It runs a decoder process, and uploads the resized images that the process writes.
func convertImage(ctx context.Context, j *job) (*stepReport, error) {
	if _, isKnown := formatOf(j.file.ContentType); !isKnown {
		return newReport(files.Skipped, "the worker cannot decode %s", j.file.ContentType), nil
	}
	if j.file.Size > maxImageBytes {
		return newReport(files.Failed, "the image has more than %d MiB", maxImageBytes>>20), nil
	}

	space, err := j.files.GetSpace(ctx, j.file.Space)
	if err != nil {
		return nil, err
	}

	req := decodeRequest{j.file.ContentType, space.Images}
	if !slices.ContainsFunc(req.Sizes, func(size files.ImageSize) bool { return size.Name == pb.Thumbnail }) {
		req.Sizes = append(req.Sizes, files.ImageSize{Name: pb.Thumbnail, Width: thumbnailSide, Height: thumbnailSide})
	}

	text, err := json.Marshal(req)
	if err := errors.Join(err, os.WriteFile(filepath.Join(j.dir, requestFileName), text, 0o600), j.download(ctx)); err != nil {
		return nil, err
	}

	decodeCtx, cancel := context.WithTimeout(ctx, decoderTimeout)
	defer cancel()

	report := &stepReport{State: files.Done}
	output, err := j.execute(decodeCtx, maxOutput, j.Decoder[0], j.Decoder[1:]...)
	if decodeCtx.Err() != nil {
		return newReport(files.Failed, "decoding took longer than %v", decoderTimeout), nil
	}

	if err := cmp.Or(err, json.Unmarshal(output, &report.Metadata)); err != nil {
		return newReport(files.Failed, "%v", err), nil
	}

	for _, size := range req.Sizes {
		if err := j.putDerived(ctx, size.Name); err != nil {
			return nil, err
		}
	}
	return report, nil
}

// DecodeImage reads an image and a decodeRequest from the current directory, writes the derived images there, and prints the image's
// metadata to out as JSON. It must run in its own process, so that a malicious image cannot exhaust the worker's memory or hang it.
func DecodeImage(out io.Writer) error {
	// Setrlimit fails only if the limit is already lower.
	_ = syscall.Setrlimit(syscall.RLIMIT_DATA, &syscall.Rlimit{Cur: decoderMemoryLimit, Max: decoderMemoryLimit})
	debug.SetMemoryLimit(decoderMemoryLimit / 2)

	var req decodeRequest
	text, reqErr := os.ReadFile(requestFileName)
	data, err := os.ReadFile(inputName)
	if err := cmp.Or(reqErr, err, json.Unmarshal(text, &req)); err != nil {
		return err
	}

	format, isKnown := formatOf(req.ContentType)
	if !isKnown {
		return fmt.Errorf("cannot decode %s", req.ContentType)
	}

	picture, metadata, err := format.load(data)
	if err != nil {
		return err
	}

	for _, size := range req.Sizes {
		encoded, err := render(picture, size)
		if err := cmp.Or(err, os.WriteFile(derivedPrefix+size.Name, encoded, 0o600)); err != nil {
			return fmt.Errorf("cannot make %s: %w", size.Name, err)
		}
	}
	return json.NewEncoder(out).Encode(metadata)
}

// load decodes an image, applies its EXIF orientation, and returns it with its metadata.
func (f imageFormat) load(data []byte) (image.Image, map[string]string, error) {
	header, err := f.header(bytes.NewReader(data))
	if err != nil {
		return nil, nil, fmt.Errorf("cannot read the header of the image: %w", err)
	}

	if pixels := float64(header.Width) * float64(header.Height); pixels > maxPixels || pixels < 1 || max(header.Width, header.Height) > maxSide {
		return nil, nil, fmt.Errorf("the image has %d × %d pixels, but the maximum is 50 megapixels and 65,535 on a side", header.Width, header.Height)
	}

	picture, err := f.decode(bytes.NewReader(data))
	if err != nil {
		return nil, nil, fmt.Errorf("cannot decode the image: %w", err)
	}

	if canvas := image.Rect(0, 0, header.Width, header.Height); picture.Bounds() != canvas { // a frame of a GIF may be smaller
		padded := image.NewNRGBA(canvas)
		draw.Draw(padded, picture.Bounds(), picture, picture.Bounds().Min, draw.Src)
		picture = padded
	}

	metadata := readEXIF(data, f.meta)
	picture = applyOrientation(picture, metadata["exif.Orientation"])
	metadata["width"], metadata["height"] = strconv.Itoa(picture.Bounds().Dx()), strconv.Itoa(picture.Bounds().Dy())
	return picture, metadata, nil
}

// readEXIF returns selected EXIF tags. It omits the GPS location, because everyone who can read the file sees the metadata.
func readEXIF(data []byte, format imagemeta.ImageFormat) map[string]string {
	const maxValue = 100 // bytes
	wanted := []string{"Orientation", "Make", "Model", "LensModel", "DateTimeOriginal", "ExposureTime", "FNumber", "ISO", "FocalLength"}
	tags := make(map[string]string)

	// Ignore errors: the image is still usable without its tags.
	_, _ = imagemeta.Decode(imagemeta.Options{
		R: bytes.NewReader(data), ImageFormat: format, Sources: imagemeta.EXIF,
		HandleTag: func(tag imagemeta.TagInfo) error {
			if slices.Contains(wanted, tag.Tag) {
				tags["exif."+tag.Tag] = sanitizeText(fmt.Sprint(tag.Value), maxValue)
			}
			return nil
		},
	})

	return tags
}

// applyOrientation rotates or flips an image according to the value of its EXIF Orientation tag.
func applyOrientation(picture image.Image, orientation string) image.Image {
	rotate := map[string]func(image.Image) image.Image{
		"2": imaging.FlipH, "3": imaging.Rotate180, "4": imaging.FlipV, "5": imaging.Transpose,
		"6": imaging.Rotate270, "7": imaging.Transverse, "8": imaging.Rotate90,
	}[orientation]
	if rotate == nil {
		return picture
	}
	return rotate(picture)
}

// render scales an image down to fit size, preserving its aspect ratio, and encodes it without metadata.
func render(picture image.Image, size files.ImageSize) ([]byte, error) {
	width, height := float64(picture.Bounds().Dx()), float64(picture.Bounds().Dy())
	if scale := min(cmp.Or(float64(size.Width), width)/width, cmp.Or(float64(size.Height), height)/height); scale < 1 {
		picture = imaging.Resize(picture, max(1, int(math.Round(width*scale))), max(1, int(math.Round(height*scale))), imaging.CatmullRom)
	}

	var out bytes.Buffer
	if size.Format == files.PNG {
		err := png.Encode(&out, picture)
		return out.Bytes(), err
	}

	// JPEG has no alpha channel, so draw the image on white. Transparent areas would otherwise be black.
	background := imaging.New(picture.Bounds().Dx(), picture.Bounds().Dy(), color.White)
	err := jpeg.Encode(&out, imaging.Overlay(background, picture, image.Point{}, 1), &jpeg.Options{Quality: jpegQuality})
	return out.Bytes(), err
}
