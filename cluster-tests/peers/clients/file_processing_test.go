package clients

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"image"
	"image/color"
	"image/jpeg"
	"image/png"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	sdk "github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// filePipeline uploads files to a node that has a file worker, and waits for their processing steps.
type filePipeline struct {
	t   *testing.T
	api *files.Service
}

func startWorker(t *testing.T, space *files.SpaceConfig, flags ...string) filePipeline {
	n := startSingleNode(t)
	p := filePipeline{t, filesOf(t, space, n)}
	startProgram(t, build(t), append([]string{"file", "worker", "--addr", n.GRPC}, flags...)...)
	return p
}

func (p filePipeline) upload(data []byte) (id string) {
	f, err := p.api.Space("s").Upload(p.t.Context(), bytes.NewReader(data), int64(len(data)), nil)
	must(p.t, err)
	return f.ID
}

// await returns a file once its processing steps have finished.
func (p filePipeline) await(id string) (f *files.File) {
	p.t.Helper()
	eventually(p.t, "the steps", func() (err error) {
		if f, err = p.api.Get(p.t.Context(), id); err == nil && f.State == files.Processing {
			return fmt.Errorf("got %+v", f)
		}
		return err
	})
	return f
}

func (p filePipeline) process(data []byte) *files.File { return p.await(p.upload(data)) }

func TestUnscannedFileIsNeverReportedClean(t *testing.T) {
	const marker = "a marker that stands for a virus"
	dir := t.TempDir()
	socket := filepath.Join(dir, "socket")
	config := filepath.Join(dir, "clamd.conf")
	must(t, os.WriteFile(filepath.Join(dir, "test.ndb"), fmt.Appendf(nil, "Test.Marker:0:*:%x\n", marker), 0o600))

	must(t, os.WriteFile(config, fmt.Appendf(nil,
		"Foreground yes\nLocalSocket %s\nDatabaseDirectory %s\nMaxFileSize 5M\nStreamMaxLength 20M\nAlertExceedsMax yes\n", socket, dir), 0o600))
	p := startWorker(t, &files.SpaceConfig{Steps: []string{"scan"}}, "--clamd", socket)

	pendingID := p.upload([]byte("harmless"))
	if _, err := p.api.Open(t.Context(), pendingID, nil); !errors.Is(err, files.ErrWaiting) {
		t.Errorf("without clamd: got %v, want ErrWaiting", err)
	}

	startProgram(t, "clamd", "--config-file", config)
	if f := p.await(pendingID); f.Scan != "clean" || string(download(t, p.api, pendingID, nil)) != "harmless" {
		t.Errorf("once clamd runs: got %+v, want a clean file", f)
	}

	// A file that exceeds one of clamd's size limits must be reported as unscanned, never as clean.
	for megabytes, want := range map[int]files.StepState{1: "infected", 8: "unscanned", 21: "unscanned", 26: "unscanned"} {
		f := p.process(append(randomBytes(megabytes*1_000_000), marker...))
		_, err := p.api.Open(t.Context(), f.ID, nil)
		if f.Scan != want || f.Steps[0].State != "done" || !errors.Is(err, sdk.ErrPermission) {
			t.Errorf("%d MB: got %+v and %v, want %s and no content", megabytes, f, err, want)
		}
	}
}

// rotatedJPEG returns a 400 × 200 JPEG whose left half is white. Its EXIF orientation tells viewers to rotate the left edge to the top.
func rotatedJPEG(t *testing.T) []byte {
	picture := image.NewGray(image.Rect(0, 0, 400, 200))
	for i := range picture.Pix {
		if i%400 < 200 {
			picture.Pix[i] = 255
		}
	}

	var out bytes.Buffer
	must(t, jpeg.Encode(&out, picture, nil))
	const exif = "\xff\xe1\x00\x22Exif\x00\x00MM\x00\x2a\x00\x00\x00\x08\x00\x01\x01\x12\x00\x03\x00\x00\x00\x01\x00\x06\x00\x00\x00\x00\x00\x00"
	return slices.Concat(out.Bytes()[:2], []byte(exif), out.Bytes()[2:])
}

// decompressionBomb returns a tiny PNG whose header declares 16,384 × 16,384 pixels.
func decompressionBomb() []byte {
	chunk := func(body string) []byte {
		head := binary.BigEndian.AppendUint32(nil, uint32(len(body)-4))
		return binary.BigEndian.AppendUint32(append(head, body...), crc32.ChecksumIEEE([]byte(body)))
	}
	return slices.Concat([]byte("\x89PNG\r\n\x1a\n"), chunk("IHDR\x00\x00\x40\x00\x00\x00\x40\x00\x08\x06\x00\x00\x00"), chunk("IDATx\x9c\x03\x00\x00\x00\x00\x01"), chunk("IEND"))
}

func TestImageStepRotatesThumbnailsAndRejectsBombs(t *testing.T) {
	p := startWorker(t, &files.SpaceConfig{Steps: []string{"image"}, Images: []files.ImageSize{{Name: "narrow.png", Width: 50}}})
	f := p.process(rotatedJPEG(t))
	if f.Metadata["width"] != "200" || f.Metadata["exif.Orientation"] != "6" {
		t.Fatalf("got %+v, want an upright width of 200", f)
	}

	encoded := download(t, p.api, f.ID, &files.OpenOptions{Derived: "thumbnail.jpg"})
	thumbnail, err := jpeg.Decode(bytes.NewReader(encoded))
	must(t, err)

	top, bottom := color.GrayModel.Convert(thumbnail.At(64, 10)).(color.Gray), color.GrayModel.Convert(thumbnail.At(64, 245)).(color.Gray)
	if size := thumbnail.Bounds().Size(); size != image.Pt(128, 256) || top.Y < 200 || bottom.Y > 50 || bytes.Contains(encoded, []byte("Exif")) {
		t.Errorf("got a thumbnail of %v with the top %v and the bottom %v, want 128 × 256, white above black, without EXIF", size, top, bottom)
	}

	if narrow, err := png.DecodeConfig(bytes.NewReader(download(t, p.api, f.ID, &files.OpenOptions{Derived: "narrow.png"}))); err != nil || narrow.Height != 100 {
		t.Errorf("got %+v and %v, want a PNG of 50 × 100", narrow, err)
	}
	if f := p.process(decompressionBomb()); f.Size != 65 || len(f.Derived) > 0 || !strings.Contains(f.Steps[0].Reason, "200 megapixels") {
		t.Errorf("got %+v, want no thumbnail and a reason", f)
	}

	// The worker must survive an image whose color profile declares four billion tags.
	profile := slices.Concat(make([]byte, 36), []byte("acsp"), make([]byte, 88), []byte("\xff\xff\xff\xff"))
	segment := slices.Concat([]byte{0xff, 0xe2, 0, byte(len(profile) + 16)}, []byte("ICC_PROFILE\x00\x01\x01"), profile)
	p.process(slices.Concat(rotatedJPEG(t)[:2], segment, rotatedJPEG(t)[2:]))
	if f := p.process(rotatedJPEG(t)); len(f.Derived) != 2 {
		t.Errorf("after a crafted image: got %+v, want 2 derived files from a worker that is still running", f)
	}
}

const pdf = `%PDF-1.4
1 0 obj <</Type /Catalog /Pages 2 0 R>> endobj
2 0 obj <</Type /Pages /Kids [3 0 R] /Count 1>> endobj
3 0 obj <</Type /Page /Parent 2 0 R /MediaBox [0 0 300 100] /Contents 4 0 R /Resources <</Font <</F <</Type /Font /Subtype /Type1 /BaseFont /Helvetica>>>>>>>> endobj
4 0 obj <</Length 48>> stream
BT /F 12 Tf 10 50 Td (Invoice for Walruses) Tj ET
endstream endobj
trailer <</Root 1 0 R>>
`

func TestVideoTranscodingAndDocumentTextSearch(t *testing.T) {
	testenv.RequireBinary(t, "ffmpeg")
	testenv.RequireBinary(t, "pdftotext")
	p := startWorker(t, &files.SpaceConfig{Steps: []string{"video", "text"}})
	dir := t.TempDir()
	run(t, dir, "ffmpeg", "-f", "lavfi", "-i", "testsrc=duration=1:size=161x121:rate=10", "-c:v", "libvpx", "odd.webm")

	video, err := os.ReadFile(filepath.Join(dir, "odd.webm"))
	must(t, err)

	f := p.process(video)
	if len(f.Derived) != 2 || f.Derived[0].ContentType != "image/jpeg" || f.Metadata["width"] != "161" || !strings.HasPrefix(f.Metadata["duration"], "1.0") {
		t.Fatalf("got %+v, want a poster, a video, and the size and duration", f)
	}
	if !bytes.Contains(download(t, p.api, f.ID, &files.OpenOptions{Derived: "video.mp4"}), []byte("avc1")) {
		t.Error("video.mp4 has no H.264")
	}
	if f := p.process(video[:100]); f.Steps[0].State != "failed" || f.Steps[0].Reason == "" {
		t.Errorf("got %+v for a broken video, want a failed step with a reason", f)
	}

	for word, document := range map[string]string{"walruses": pdf, "GRÜßE": "Viele Grüße aus Köln", "müller": "Herr M\xfcller", "hi": "\xff\xfeh\x00i\x00"} {
		want := []string{p.process([]byte(document)).ID}
		got := []string(nil)
		for f, err := range p.api.Space("s").List(t.Context(), &files.ListOptions{Word: word}) {
			must(t, err)
			got = append(got, f.ID)
		}

		if !slices.Equal(got, want) {
			t.Errorf("%s: got the files %v, want %v", word, got, want)
		}
	}
}
