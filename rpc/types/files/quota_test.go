package files

import (
	"bytes"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/container/quota"
)

func TestNewSpaceHasDefaultQuota(t *testing.T) {
	inBothStores(t, func(n *node) {
		n.usage().wantFields("quota_bytes", fmt.Sprint(quota.Default(n.bucket != nil)))
	})
}

func TestPendingDeletionBytesAreReportedAndLimited(t *testing.T) {
	inBothStores(t, func(n *node) {
		n.putSpace(`"quota_bytes": 1000`)
		ticket := "Bearer " + n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "eve"}`).field("ticket")
		upload := func() response {
			return n.doPublic("POST", "/spaces/s/files", bytes.NewReader(random(500)), "Authorization", ticket)
		}

		for range 4 {
			n.doPublic("DELETE", "/files/"+upload().field("file_id"), nil, "Authorization", ticket).wantStatus(http.StatusOK)
			n.advance(time.Second)
		}
		n.usage().wantFields("used_bytes", "0", "pending_deletion_bytes", "2000")
		upload().wantStatus(http.StatusRequestEntityTooLarge)

		// Clients with an API key have a higher limit for pending deletions, so they can still upload.
		for range 2 {
			n.do("DELETE", "/files/"+n.put("", random(500)), nil).wantStatus(http.StatusOK)
			n.advance(time.Second)
		}
		n.do("POST", "/spaces/s/files", bytes.NewReader(random(500))).wantStatus(http.StatusRequestEntityTooLarge)

		// An object stays in the bucket after its blob has expired.
		n.advance(11 * time.Minute)
		if n.bucket != nil {
			n.usage().wantFields("pending_deletion_bytes", "3000")
		}
		n.expectNoBlobs()
		n.usage().wantFields("pending_deletion_bytes", "0")
	})
}
