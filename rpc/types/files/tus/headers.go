package tus

import (
	"cmp"
	"encoding/base64"
	"net/http"
	"regexp"
	"strings"
	"unicode/utf8"

	tusd "github.com/tus/tusd/v2/pkg/handler"

	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

const (
	version   = "1.0.0"
	chunkType = "application/offset+octet-stream"
)

// methodOf returns the method of a request, after X-HTTP-Method-Override.
func methodOf(r *http.Request) string {
	if r.Method == http.MethodPost {
		return cmp.Or(r.Header.Get("X-HTTP-Method-Override"), r.Method)
	}
	return r.Method
}

// checkProtocol enforces the rules of tus 1.0 that tusd omits, or reports with another status. It returns nil if r keeps them.
func checkProtocol(r *http.Request) *tusd.Error {
	method := methodOf(r)
	hasChunk := method == http.MethodPatch || (method == http.MethodPost && r.ContentLength > 0)
	switch {
	case method == http.MethodOptions, r.Header.Get("Upload-Draft-Interop-Version") != "":
		return nil
	case r.Header.Get("Tus-Resumable") != version:
		return &tusd.ErrUnsupportedVersion
	case hasChunk && r.Header.Get("Content-Type") != chunkType:
		return new(tusd.NewError("ERR_INVALID_CONTENT_TYPE", "Content-Type must be "+chunkType, http.StatusUnsupportedMediaType))
	case method == http.MethodPost && strings.HasPrefix(r.Header.Get("Upload-Concat"), "final") && r.Header.Get("Upload-Length") != "":
		return new(tusd.NewError("ERR_INVALID_UPLOAD_LENGTH", "a final upload must not have Upload-Length", http.StatusBadRequest))
	}
	return nil
}

// keepFirstProxy reduces the headers to which each proxy appends to the value from the proxy nearest to the client.
func keepFirstProxy(h http.Header) {
	for _, name := range []string{"X-Forwarded-Host", "X-Forwarded-Proto"} {
		first, _, _ := strings.Cut(h.Get(name), ",")
		h.Set(name, strings.TrimSpace(first))
	}
}

// binaryPrefix marks a metadata value that is stored as a data URL, because it is not text.
const binaryPrefix = "data:;base64,"

func isText(value string) bool { return utf8.ValidString(value) && !strings.Contains(value, "\x00") }

// encodeValue converts a value of Upload-Metadata, which may be binary, to the text that is stored.
func encodeValue(value string) string {
	if isText(value) {
		return value
	}
	return binaryPrefix + base64.StdEncoding.EncodeToString([]byte(value))
}

// decodeValue reverses encodeValue.
func decodeValue(stored string) string {
	encoded, hasPrefix := strings.CutPrefix(stored, binaryPrefix)
	value, err := base64.StdEncoding.DecodeString(encoded)
	if !hasPrefix || err != nil || isText(string(value)) {
		return stored
	}
	return string(value)
}

// uploadURLPrefix matches an upload URL from tusd, up to its token.
var uploadURLPrefix = regexp.MustCompile(`https?://[^/]*` + secret.UploadPath)

// responseWriter adjusts tusd's response headers. It also hides the connection's deadline methods from tusd, because the node manages the
// deadlines.
type responseWriter struct {
	http.ResponseWriter
	method  string // the request's original method, before tusd applies X-HTTP-Method-Override
	baseURL string // see Server.baseURL
}

// WriteHeader implements http.ResponseWriter.
func (w responseWriter) WriteHeader(status int) {
	h := w.Header()
	if extensions := h.Get("Tus-Extension"); extensions != "" {
		h.Set("Tus-Extension", extensions+",expiration,checksum")
		h.Set("Tus-Checksum-Algorithm", store.ChecksumAlgorithms)
	}
	if w.method == http.MethodPost && status == http.StatusOK { // a POST overridden to HEAD: no body follows
		h.Del("Content-Length")
	}

	// tusd can be given an absolute base URL, but then joins only the partial uploads whose URLs begin with it.
	for _, name := range []string{"Location", "Upload-Concat"} {
		if value := h.Get(name); value != "" && w.baseURL != "" {
			h.Set(name, uploadURLPrefix.ReplaceAllLiteralString(value, w.baseURL+secret.UploadPath))
		}
	}

	w.ResponseWriter.WriteHeader(status)
}
