package worker

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"image"
	"image/color"
	"image/draw"
	"image/gif"
	"image/jpeg"
	"image/png"
	"math"
	"os"
	"slices"

	"github.com/kovidgoyal/imaging"
	lenientjpeg "github.com/kovidgoyal/imaging/jpeg"
	"github.com/kovidgoyal/imaging/prism/meta/autometa"
	"github.com/kovidgoyal/imaging/prism/meta/icc"

	"github.com/holdfastdb/holdfast/client/files"
)

// builtInDecoder is the imageDecoder for workers without libvips. It reads JPEG, PNG and GIF, writes JPEG and PNG, and holds the whole
// image in memory.
type builtInDecoder struct {
	data        []byte
	header      image.Config
	format      string       // as returned by image.DecodeConfig
	orientation string       // the value of the EXIF tag
	picture     image.Image  // nil until the first render
	profile     *icc.Profile // of picture; nil means sRGB
}

func openBuiltIn(orientation string) (*builtInDecoder, error) {
	data, err := os.ReadFile(inputName)
	if err != nil {
		return nil, err
	}

	header, format, err := image.DecodeConfig(bytes.NewReader(data))
	if format == "jpeg" { // the standard library rejects some kinds of chroma subsampling
		header, err = lenientjpeg.DecodeConfig(bytes.NewReader(data))
	}
	return &builtInDecoder{data: data, header: header, format: format, orientation: orientation}, err
}

// swapsSides reports whether an EXIF orientation exchanges width and height.
func swapsSides(orientation string) bool {
	return slices.Contains([]string{"5", "6", "7", "8"}, orientation)
}

func (d *builtInDecoder) dimensions() (width, height int) {
	if swapsSides(d.orientation) {
		return d.header.Height, d.header.Width
	}
	return d.header.Width, d.header.Height
}

func (d *builtInDecoder) render(_ context.Context, size files.ImageSize, path string) (err error) {
	if d.picture == nil {
		if d.picture, err = d.load(); err != nil {
			return fmt.Errorf("cannot decode the image: %w", err)
		}
		d.profile = readProfile(d.data)

		// Resizing yields RGB, to which a CMYK profile no longer applies.
		if _, isCMYK := d.picture.(*image.CMYK); isCMYK && d.profile != nil {
			d.picture = applyProfile(d.picture, d.profile)
			d.profile = nil
		}
	}

	// Rotate after resizing, which avoids a copy of the full image.
	if swapsSides(d.orientation) {
		size.Width, size.Height = size.Height, size.Width
	}
	picture := applyOrientation(resize(d.picture, size), d.orientation)

	// Convert after resizing, because a megapixel takes about a second. picture may still be d.picture, which other sizes need.
	if d.profile != nil {
		picture = applyProfile(imaging.Clone(picture), d.profile)
	}

	var out bytes.Buffer
	if size.Format == files.PNG {
		err = png.Encode(&out, picture)
	} else {
		// JPEG has no alpha channel, so draw the image on white. Transparent areas would otherwise be black.
		background := imaging.New(picture.Bounds().Dx(), picture.Bounds().Dy(), color.White)
		err = jpeg.Encode(&out, imaging.Overlay(background, picture, image.Point{}, 1), &jpeg.Options{Quality: quality})
	}
	if err != nil {
		return err
	}
	return os.WriteFile(path, out.Bytes(), 0o600)
}

// load decodes the first frame.
func (d *builtInDecoder) load() (image.Image, error) {
	switch d.format {
	case "jpeg":
		// Some cameras omit the end-of-image marker. A second marker is harmless.
		return lenientjpeg.Decode(bytes.NewReader(append(d.data, 0xff, 0xd9)))
	case "png":
		return decodePNG(d.data)
	}

	frame, err := gif.Decode(bytes.NewReader(d.data))
	if err != nil {
		return nil, err
	}

	// A frame may be smaller than the canvas.
	canvas := image.NewNRGBA(image.Rect(0, 0, d.header.Width, d.header.Height))
	draw.Draw(canvas, frame.Bounds(), frame, frame.Bounds().Min, draw.Src)
	return canvas, nil
}

// readProfile returns the color profile of an image, or nil if it has none or a corrupt one.
func readProfile(data []byte) *icc.Profile {
	metadata, _, err := autometa.Load(bytes.NewReader(data))
	if err != nil || metadata == nil {
		return nil
	}

	profile, err := metadata.ICCProfile()
	if err != nil {
		return nil
	}
	return profile
}

// applyProfile converts an image to sRGB, and may modify it. It ignores a profile that does not fit the image, as browsers do.
func applyProfile(picture image.Image, profile *icc.Profile) image.Image {
	converted, err := imaging.ConvertToSRGB(profile, imaging.Relative, true, picture)
	if err != nil {
		return picture
	}
	return converted
}

// resize scales an image down to fit size, or to cover it if size.Crop is set. It preserves the aspect ratio.
func resize(picture image.Image, size files.ImageSize) image.Image {
	width := float64(picture.Bounds().Dx())
	height := float64(picture.Bounds().Dy())
	scaleX := cmp.Or(float64(size.Width), width) / width
	scaleY := cmp.Or(float64(size.Height), height) / height

	scale := min(scaleX, scaleY)
	if size.Crop {
		scale = max(scaleX, scaleY)
	}
	if scale < 1 {
		picture = imaging.Resize(picture, max(1, int(math.Round(width*scale))), max(1, int(math.Round(height*scale))), imaging.CatmullRom)
	}

	if size.Crop {
		return imaging.CropCenter(picture, int(size.Width), int(size.Height))
	}
	return picture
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
