package conn

import (
	"errors"
	"io"
	"net/http"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/api/apierror"
)

func TestErrorOfTransferHasReasonOfResponse(t *testing.T) {
	for _, test := range []struct {
		status       int
		body, reason string
	}{
		{http.StatusTooManyRequests, `{"reason": "OVERLOADED", "detail": "busy"}`, "OVERLOADED"},
		{http.StatusInsufficientStorage, "ERR_DISK_FULL: the disks are full", "DISK_FULL"},
		{http.StatusNotFound, "ERR_UPLOAD_NOT_FOUND: upload not found", "NOT_FOUND"},
		{http.StatusBadGateway, "the page of a proxy", "UNAVAILABLE"},
	} {
		err := statusError(&http.Response{StatusCode: test.status, Body: io.NopCloser(strings.NewReader(test.body))})
		if got, ok := errors.AsType[*apierror.Error](err); !ok || got.Reason != test.reason {
			t.Errorf("%s: got %#v, want the reason %s", test.body, got, test.reason)
		}
	}
}
