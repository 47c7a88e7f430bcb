package clients

import (
	"bytes"
	"image"
	"image/color"
	"image/png"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// redSquare returns a 64 × 32 PNG that is transparent except for a red square of 16 pixels in its center.
func redSquare(t *testing.T) []byte {
	picture := image.NewNRGBA(image.Rect(0, 0, 64, 32))
	for i := range 16 * 16 {
		picture.SetNRGBA(24+i%16, 8+i/16, color.NRGBA{R: 200, G: 40, B: 40, A: 255})
	}

	var out bytes.Buffer
	must(t, png.Encode(&out, picture))
	return out.Bytes()
}

// convertWithVips runs a vips operation on an image, and returns the output in the format of the extension.
func convertWithVips(t *testing.T, data []byte, operation, extension string, args ...string) []byte {
	dir := t.TempDir()
	must(t, os.WriteFile(filepath.Join(dir, "in"), data, 0o600))
	run(t, dir, "vips", append([]string{operation, "in", "out" + extension}, args...)...)

	converted, err := os.ReadFile(filepath.Join(dir, "out"+extension))
	must(t, err)
	return converted
}

func TestImageStepWithVips(t *testing.T) {
	testenv.RequireBinary(t, "vips")
	p := startWorker(t, &files.SpaceConfig{Steps: []string{"image"}, Images: []files.ImageSize{
		{Name: "square.png", Width: 32, Height: 32, Crop: true},
		{Name: "thumbnail.webp", Width: 32},
	}})

	t.Run("keeps transparency and colors", func(t *testing.T) {
		for name, data := range map[string][]byte{
			"lossy WebP": convertWithVips(t, redSquare(t), "copy", ".webp"),
			"AVIF":       convertWithVips(t, redSquare(t), "copy", ".avif"),
			"TIFF":       convertWithVips(t, redSquare(t), "copy", ".tiff"),
			"Display P3": convertWithVips(t, redSquare(t), "icc_transform", ".png", "p3", "--input-profile", "srgb"),
		} {
			f := p.process(data)
			if f.Steps[0].State != files.Done {
				t.Fatalf("%s: got %+v, want a finished step", name, f.Steps[0])
			}

			square, err := png.Decode(bytes.NewReader(download(t, p.api, f.ID, &files.OpenOptions{Derived: "square.png"})))
			must(t, err)
			center := color.NRGBAModel.Convert(square.At(16, 16)).(color.NRGBA)
			_, _, _, edgeAlpha := square.At(2, 16).RGBA()
			if size := square.Bounds().Size(); size != image.Pt(32, 32) || center.R < 192 || center.R > 208 || center.A < 240 || edgeAlpha > 0x1000 {
				t.Errorf("%s: got %v with the center %v and the alpha %d at the edge, want a red square on nothing", name, size, center, edgeAlpha)
			}
		}
	})

	t.Run("writes WebP without metadata", func(t *testing.T) {
		const xmp = "http://ns.adobe.com/xap/1.0/\x00<GPSLatitude>52,31N</GPSLatitude>"
		photo := rotatedJPEG(t)
		f := p.process(slices.Concat(photo[:2], []byte{0xff, 0xe1, 0, byte(len(xmp) + 2)}, []byte(xmp), photo[2:]))

		webp := download(t, p.api, f.ID, &files.OpenOptions{Derived: "thumbnail.webp"})
		if !bytes.Contains(webp, []byte("WEBPVP8")) || bytes.Contains(webp, []byte("GPS")) {
			t.Errorf("got %q, want a WebP without the location", webp)
		}
	})

	t.Run("does not load other formats", func(t *testing.T) {
		const svg = `<svg xmlns="http://www.w3.org/2000/svg" width="9" height="9"/>`
		for _, data := range []string{svg, pdf, "GIF89a" + svg, "\x00\x00\x00\x0cftypheic" + svg} {
			if f := p.process([]byte(data)); len(f.Derived) > 0 {
				t.Errorf("%.20q: got %+v, want no derived files", data, f.Derived)
			}
		}
	})
}
