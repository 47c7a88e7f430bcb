package files

import (
	"bytes"
	"fmt"
	"net/http"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/quota"
)

func TestANewSpaceHasAQuota(t *testing.T) {
	inBothStores(t, func(n *node) {
		n.usage().has("quota_bytes", fmt.Sprint(quota.Default(n.bucket != nil)))
	})
}

func TestDeletedBytesAreShownAndBoundedUntilTheyAreGone(t *testing.T) {
	inBothStores(t, func(n *node) {
		n.space(`"quota_bytes": 1000`)
		ticket := "Bearer " + n.call("POST", "/spaces/s/tickets", `{"user_id": "eve"}`).field("ticket")
		upload := func() response {
			return n.visit("POST", "/spaces/s/files", bytes.NewReader(random(500)), "Authorization", ticket)
		}

		for range 4 {
			n.visit("DELETE", "/files/"+upload().field("file_id"), nil, "Authorization", ticket).is(http.StatusOK)
			n.pass(time.Second)
		}
		n.usage().has("used_bytes", "0", "pending_deletion_bytes", "2000")
		upload().is(http.StatusRequestEntityTooLarge)

		// The ticket has not used up the room of clients with a key.
		for range 2 {
			n.do("DELETE", "/files/"+n.put("", random(500)), nil).is(http.StatusOK)
			n.pass(time.Second)
		}
		n.do("POST", "/spaces/s/files", bytes.NewReader(random(500))).is(http.StatusRequestEntityTooLarge)

		// An object stays in the bucket after its blob has expired.
		n.pass(11 * time.Minute)
		if n.bucket != nil {
			n.usage().has("pending_deletion_bytes", "3000")
		}
		n.expectNoBytes()
		n.usage().has("pending_deletion_bytes", "0")
	})
}
