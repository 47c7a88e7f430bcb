package console

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"strings"
	"sync"

	"github.com/klauspost/compress/gzip"
)

// response is a buffered HTTP response that can be sent more than once.
type response struct {
	status     int
	header     map[string]string
	body       []byte
	compressed func() []byte // returns the gzipped body; nil unless the body is text
	reusable   bool          // whether refreshCache may serve it for other requests
}

// textResponse returns a UTF-8 response whose body is compressed on first use.
func textResponse(status int, mediaType string, body []byte) *response {
	return &response{
		status: status, header: map[string]string{"Content-Type": mediaType + "; charset=utf-8", "Vary": "Accept-Encoding"}, body: body,
		compressed: sync.OnceValue(func() []byte {
			var b bytes.Buffer
			z, _ := gzip.NewWriterLevel(&b, gzip.StatelessCompression) // the level is valid, and a buffer cannot fail
			_, _ = z.Write(body)
			_ = z.Close()
			return b.Bytes()
		}),
	}
}

func (resp *response) send(w http.ResponseWriter, r *http.Request) {
	for name, value := range resp.header {
		w.Header().Set(name, value)
	}

	body := resp.body

	// Do not compress cross-site responses: another site could infer a page's contents from its compressed size (BREACH).
	crossSite := strings.HasSuffix(r.Header.Get("Sec-Fetch-Site"), "-site")
	if resp.compressed != nil && !crossSite && strings.Contains(r.Header.Get("Accept-Encoding"), "gzip") {
		w.Header().Set("Content-Encoding", "gzip")
		body = resp.compressed()
	}

	w.WriteHeader(resp.status)
	_, _ = w.Write(body)
}

// asset is the stylesheet or the script.
type asset struct {
	*response
	version string // a hash of the content, for cache busting
}

func loadAssets() (map[string]asset, error) {
	assets := make(map[string]asset)
	for name, mediaType := range map[string]string{"console.css": "text/css", "console.js": "text/javascript"} {
		text, err := embedded.ReadFile("assets/" + name)
		if err != nil {
			return nil, err
		}
		sum := sha256.Sum256(text)
		assets[name] = asset{textResponse(http.StatusOK, mediaType, text), hex.EncodeToString(sum[:6])}
	}
	return assets, nil
}

func (a asset) serve(w http.ResponseWriter, r *http.Request) {
	if r.URL.Query().Get("v") == a.version { // may differ during an upgrade, if a node of another version rendered the page
		w.Header().Set("Cache-Control", "max-age=31536000, immutable")
	}
	a.send(w, r)
}
