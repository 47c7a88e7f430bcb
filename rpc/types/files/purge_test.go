package files

import (
	"net/http"
	"testing"
	"time"
)

func TestDroppedBlobsArePurgedWhenShardIsLowOnSpace(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(300_000)
		kept := n.put("", data)
		rowsPerFile := n.blobRows()

		n.do("DELETE", "/files/"+n.put("", data), nil).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		withDeleted := 2*rowsPerFile + 1 // plus the row that counts the bytes pending deletion
		if got := n.blobRows(); got != withDeleted {
			t.Errorf("with enough space: got %d rows, want %d, because downloads may be in progress", got, withDeleted)
		}

		n.DiskLow.Store(true)
		n.DiskFull.Store(true)
		n.advance(10 * time.Second)
		if got := n.blobRows(); got != rowsPerFile {
			t.Errorf("on a full disk: got %d rows, want only the %d rows of the file that was kept", got, rowsPerFile)
		}

		// When the grace period ends, the sweep must cope with the blob being gone already.
		n.advance(time.Hour)
		n.expectFile(kept, data)
	})
}
