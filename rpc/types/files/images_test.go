package files

import (
	"net/http"
	"testing"
)

func TestSpaceValidatesImageFormatAndCrop(t *testing.T) {
	withNode(t, func(n *node) {
		for image, want := range map[string]int{
			`{"name": "a.webp", "width": 9, "height": 9, "crop": true}`: http.StatusOK,
			`{"name": "a", "format": "webp"}`:                           http.StatusOK,
			`{"name": "a.webp", "format": "jpeg"}`:                      http.StatusBadRequest,
			`{"name": "a.avif"}`:                                        http.StatusBadRequest,
			`{"name": "a.jpg", "width": 9, "crop": true}`:               http.StatusBadRequest,
			`{"name": "a.jpg[Q=1]"}`:                                    http.StatusBadRequest,
		} {
			n.doJSON("PUT", "/spaces/s", `{"images": [%s]}`, image).wantStatus(want)
		}
	})
}
