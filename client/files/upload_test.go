package files_test

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

func TestUploadReportsMalformedResponseAsInternalError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		api := clientWithDelays(t, []string{"http://web1"}, []time.Duration{0, 0}) // its responses have no Upload-Offset
		if _, err := api.Space("s").Upload(t.Context(), strings.NewReader("content"), 7, nil); !errors.Is(err, client.ErrInternal) {
			t.Errorf("got %v, want ErrInternal", err)
		}
	})
}
