package files

import (
	"net/http"
	"testing"
	"time"
)

func TestDeletedBytesGoAtOnceWhileAShardIsLowOnSpace(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(300_000)
		kept := n.put("", data)
		rowsOfOne := n.blobRows()

		n.do("DELETE", "/files/"+n.put("", data), nil).is(http.StatusOK)
		n.pass(time.Minute)
		withDeleted := 2*rowsOfOne + 1 // one row has the sum of the deleted bytes
		if got := n.blobRows(); got != withDeleted {
			t.Errorf("with enough space: got %d rows, want %d, because downloads may be in progress", got, withDeleted)
		}

		n.Low.Store(true)
		n.Full.Store(true)
		n.pass(10 * time.Second)
		if got := n.blobRows(); got != rowsOfOne {
			t.Errorf("on a full disk: got %d rows, want the %d of the other file", got, rowsOfOne)
		}

		// The end of the grace period finds nothing to do.
		n.pass(time.Hour)
		n.expectFile(kept, data)
	})
}
