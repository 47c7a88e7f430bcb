package worker

import (
	"bytes"
	"compress/zlib"
	"encoding/binary"
	"hash/crc32"
	"image"
	"image/color"
	"image/jpeg"
	"image/png"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/files"
)

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// decodeWithoutVips decodes data in a new current directory, with a limit of one megapixel.
func decodeWithoutVips(t *testing.T, data []byte, sizes ...files.ImageSize) (*stepReport, error) {
	t.Setenv("PATH", "")
	t.Chdir(t.TempDir())
	must(t, os.WriteFile(inputName, data, 0o600))
	return decode(t.Context(), decodeRequest{Sizes: sizes, MaxMegapixels: 1})
}

func readDerived(t *testing.T, name string) image.Image {
	t.Helper()
	data, err := os.ReadFile(derivedPrefix + name)
	must(t, err)
	picture, _, err := image.Decode(bytes.NewReader(data))
	must(t, err)
	return picture
}

// grayPNG returns a PNG in which every pixel is 128.
func grayPNG(t *testing.T, width, height int) []byte {
	picture := image.NewGray(image.Rect(0, 0, width, height))
	copy(picture.Pix, bytes.Repeat([]byte{128}, len(picture.Pix)))

	var out bytes.Buffer
	must(t, png.Encode(&out, picture))
	return out.Bytes()
}

func TestBuiltInDecoderFitsOrCropsAndNeverEnlarges(t *testing.T) {
	for size, want := range map[files.ImageSize]image.Point{
		{Name: "fit", Width: 20, Height: 20}:               {20, 10},
		{Name: "crop", Width: 20, Height: 20, Crop: true}:  {20, 20},
		{Name: "tall", Width: 20, Height: 100, Crop: true}: {20, 40},
		{Name: "large", Width: 500}:                        {80, 40},
	} {
		_, err := decodeWithoutVips(t, grayPNG(t, 80, 40), size)
		must(t, err)
		if got := readDerived(t, size.Name).Bounds().Size(); got != want {
			t.Errorf("%+v: got %v, want %v", size, got, want)
		}
	}
}

func TestBuiltInDecoderSaysWhatItSkips(t *testing.T) {
	report, err := decodeWithoutVips(t, []byte("RIFF\x00\x00\x00\x00WEBPVP8 "))
	must(t, err)
	if report.State != files.Skipped || !strings.Contains(report.Reason, "image/webp needs vips") {
		t.Errorf("WebP input: got %+v, want a skipped step that names vips", report)
	}

	report, err = decodeWithoutVips(t, grayPNG(t, 8, 8), files.ImageSize{Name: "a.webp", Format: files.WebP}, files.ImageSize{Name: "b.jpg"})
	must(t, err)
	readDerived(t, "b.jpg")
	if report.State != files.Done || !strings.HasSuffix(report.Reason, "skipped a.webp") {
		t.Errorf("WebP output: got %+v, want a finished step that names the skipped image", report)
	}
}

func TestPixelLimitNamesItsFlag(t *testing.T) {
	if _, err := decodeWithoutVips(t, grayPNG(t, 1001, 1000)); err == nil || !strings.Contains(err.Error(), "--max-megapixels") {
		t.Errorf("got %v, want an error that names the flag", err)
	}
}

func TestJPEGWithoutEndMarkerIsDecoded(t *testing.T) {
	var out bytes.Buffer
	must(t, jpeg.Encode(&out, image.NewGray(image.Rect(0, 0, 64, 64)), nil))

	_, err := decodeWithoutVips(t, out.Bytes()[:out.Len()-2], files.ImageSize{Name: "a.jpg"})
	must(t, err)
}

// withChunk inserts a chunk after the header of a PNG.
func withChunk(plain []byte, name string, data []byte) []byte {
	const headerSize = 33 // the signature and the IHDR chunk
	chunk := slices.Concat(binary.BigEndian.AppendUint32(nil, uint32(len(data))), []byte(name), data)
	chunk = binary.BigEndian.AppendUint32(chunk, crc32.ChecksumIEEE(chunk[4:]))
	return slices.Concat(plain[:headerSize], chunk, plain[headerSize:])
}

func TestLinearPNGIsConvertedToSRGB(t *testing.T) {
	data := withChunk(grayPNG(t, 8, 8), "gAMA", binary.BigEndian.AppendUint32(nil, 100_000))

	_, err := decodeWithoutVips(t, data, files.ImageSize{Name: "a", Format: files.PNG})
	must(t, err)
	if got := color.GrayModel.Convert(readDerived(t, "a").At(4, 4)).(color.Gray).Y; got != 188 {
		t.Errorf("got %d, want 188, which is half of the light in sRGB", got)
	}
}

// linearGrayProfile returns an ICC profile whose only tag is a tone curve without points, which is the identity.
func linearGrayProfile() []byte {
	const header = "\x00\x00\x00\x9c\x00\x00\x00\x00\x02\x10\x00\x00mntrGRAYXYZ "
	const d50 = "\x00\x00\xf6\xd6\x00\x01\x00\x00\x00\x00\xd3\x2d"
	profile := make([]byte, 0x9c)
	copy(profile, header)
	copy(profile[36:], "acsp")
	copy(profile[68:], d50)
	copy(profile[128:], "\x00\x00\x00\x01kTRC\x00\x00\x00\x90\x00\x00\x00\x0ccurv")
	return profile
}

func TestColorProfileIsAppliedOnceToEachSize(t *testing.T) {
	chunk := bytes.NewBufferString("linear\x00\x00")
	compressor := zlib.NewWriter(chunk)
	_, err := compressor.Write(linearGrayProfile())
	must(t, err)
	must(t, compressor.Close())

	sizes := []files.ImageSize{{Name: "full", Format: files.PNG}, {Name: "half", Width: 4, Format: files.PNG}}
	_, err = decodeWithoutVips(t, withChunk(grayPNG(t, 8, 8), "iCCP", chunk.Bytes()), sizes...)
	must(t, err)

	for _, size := range sizes {
		if got := color.GrayModel.Convert(readDerived(t, size.Name).At(2, 2)).(color.Gray).Y; got != 188 {
			t.Errorf("%s: got %d, want 188, which is half of the light in sRGB", size.Name, got)
		}
	}
}
