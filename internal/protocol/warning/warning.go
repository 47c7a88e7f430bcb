// Package warning defines how warnings are encoded in gRPC. A warning means that a write succeeded, but will probably not have
// the effect that the client expects.
package warning

import (
	"fmt"
	"net/url"
	"strings"
)

// Trailer is the gRPC trailer key for warnings. It has one value per warning.
const Trailer = "holdfast-warning"

// Encode returns the trailer value for a warning. gRPC metadata must be printable ASCII, so other bytes are percent-encoded.
func Encode(text string) string {
	var b strings.Builder
	for _, c := range []byte(text) {
		if c < ' ' || c > '~' || c == '%' {
			fmt.Fprintf(&b, "%%%02X", c)
		} else {
			b.WriteByte(c)
		}
	}
	return b.String()
}

// Decode undoes Encode. It returns a malformed value as it is.
func Decode(value string) string {
	if text, err := url.PathUnescape(value); err == nil {
		return text
	}
	return value
}
