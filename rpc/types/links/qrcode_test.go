package links

import (
	"encoding/xml"
	"fmt"
	"image"
	"image/draw"
	"image/png"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/makiuchi-d/gozxing"
	"github.com/makiuchi-d/gozxing/qrcode"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

func paintModule(m draw.Image, x, y int, color image.Image) {
	draw.Draw(m, image.Rect(6*x, 6*y, 6*x+6, 6*y+6), color, image.Point{}, draw.Src)
}

func renderSVG(r io.Reader) (image.Image, error) {
	var svg struct {
		Width int `xml:"width,attr"`
		Path  struct {
			D string `xml:"d,attr"`
		} `xml:"path"`
	}

	err := xml.NewDecoder(r).Decode(&svg)
	m := image.NewGray(image.Rect(0, 0, svg.Width, svg.Width))
	draw.Draw(m, m.Rect, image.White, image.Point{}, draw.Src)

	for path := strings.NewReader(svg.Path.D); err == nil && path.Len() > 0; {
		var x, y int
		_, err = fmt.Fscanf(path, "M%d %dh1v1h-1z", &x, &y)
		paintModule(m, x, y, image.Black)
	}
	return m, err
}

func renderText(r io.Reader) (image.Image, error) {
	text, err := io.ReadAll(r)
	m := image.NewGray(image.Rect(0, 0, 300, 300))
	for y, line := range strings.Split(string(text), "\n") {
		for x, block := range []rune(line) {
			for half, light := range []string{"█▀", "█▄"} {
				if strings.ContainsRune(light, block) {
					paintModule(m, x, 2*y+half, image.White)
				}
			}
		}
	}
	return m, err
}

func TestQRCodeDecodesToShortURL(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	if _, err := client.Create(t.Context(), &pb.CreateRequest{Alias: "docs", LongUrl: longURL}); err != nil {
		t.Fatal(err)
	}

	get := func(path string) *httptest.ResponseRecorder {
		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/api/v1/links/"+path, nil))
		return w
	}

	for _, tt := range []struct {
		query  string
		render func(io.Reader) (image.Image, error)
		want   string
	}{
		{"", png.Decode, "image/png 300 M"},
		{"size=511&error_correction=h", png.Decode, "image/png 511 H"},
		{"format=svg&size=400&error_correction=Q", renderSVG, "image/svg+xml 400 Q"},
		{"format=text&error_correction=L", renderText, "text/plain; charset=utf-8 300 L"},
	} {
		w := get("docs/qr?" + tt.query)
		m, err := tt.render(w.Body)
		if err != nil {
			t.Fatalf("%s: status %d, %v", tt.query, w.Code, err)
		}

		bitmap, err := gozxing.NewBinaryBitmapFromImage(m)
		if err != nil {
			t.Fatal(err)
		}

		read, err := qrcode.NewQRCodeReader().Decode(bitmap, nil)
		if err != nil {
			t.Fatalf("%s: %v", tt.query, err)
		}

		level := read.GetResultMetadata()[gozxing.ResultMetadataType_ERROR_CORRECTION_LEVEL]
		got := fmt.Sprintf("%s %s %d %s", read.GetText(), w.Header().Get("Content-Type"), m.Bounds().Dx(), level)
		if want := "http://example.com/docs " + tt.want; got != want {
			t.Errorf("%s: got %s, want %s", tt.query, got, want)
		}
	}

	for path, want := range map[string]int{
		"none/qr": 404, "docs/qr?size=49": 400, "docs/qr?size=2049": 400, "docs/qr?format=gif": 400, "docs/qr?error_correction=X": 400,
	} {
		if got := get(path).Code; got != want {
			t.Errorf("%s: got status %d, want %d", path, got, want)
		}
	}
}
