package files

import (
	"bytes"
	"crypto/sha1"
	"encoding/base64"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

// declareAs creates a tus upload for an owner, and sends no content.
func (n *node) declareAs(owner, length string) response {
	return n.do("POST", "/spaces/s/uploads?owner="+owner, nil, "Tus-Resumable", "1.0.0", "Upload-Length", length)
}

func (n *node) tryPutAs(owner string, size int) response {
	return n.do("POST", "/spaces/s/files?owner="+owner, bytes.NewReader(random(size)))
}

func TestOwnerQuotaCountsFilesAndDeclaredLengths(t *testing.T) {
	withNode(t, func(n *node) {
		earlier := n.tryPutAs("ann", 400).field("file_id")
		n.putSpace(`"owner_quota_bytes": 1000`)
		n.declareAs("ann", "500").wantStatus(http.StatusCreated)
		n.do("GET", "/spaces/s/owners/ann/usage", nil).wantFields("files", "1", "bytes", "400", "uploading", "1", "used_bytes", "900", "quota_bytes", "1000")

		n.tryPutAs("ann", 101).wantStatus(http.StatusRequestEntityTooLarge)
		n.tryPutAs("bob", 1000).wantStatus(http.StatusOK)

		n.do("DELETE", "/files/"+earlier, nil).wantStatus(http.StatusOK)
		n.tryPutAs("ann", 500).wantStatus(http.StatusOK)
	})
}

func TestConcurrentUploadsThroughOneNodeFillOwnerQuotaExactly(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"owner_quota_bytes": 1000`)
		var uploads sync.WaitGroup
		for range 20 {
			uploads.Go(func() { n.tryPutAs("ann", 100) })
		}
		uploads.Wait()

		n.do("GET", "/spaces/s/owners/ann/usage", nil).wantFields("used_bytes", "1000")
	})
}

func TestBodyWithChecksumAndNoDeclaredLengthCountsAsAWhole(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"owner_quota_bytes": 20000000`)
		data := random(9 * mib) // two parts
		sum := sha1.Sum(data)
		header := []string{"Upload-Checksum", "sha1 " + base64.StdEncoding.EncodeToString(sum[:])}
		u := n.do("POST", "/spaces/s/uploads?owner=ann", nil, "Tus-Resumable", "1.0.0", "Upload-Defer-Length", "1").upload()
		u.patch(0, data, header...).wantStatus(http.StatusNoContent)

		// Each part would fit by itself.
		n.putSpace(`"owner_quota_bytes": 18000000`)
		u.patch(len(data), data, header...).wantStatus(http.StatusRequestEntityTooLarge)
		u.expectOffset(len(data))
	})
}

func TestTicketReadsOnlyItsOwnUsage(t *testing.T) {
	withNode(t, func(n *node) {
		ticket := "Bearer " + n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		n.doPublic("GET", "/spaces/s/owners/ann/usage", nil, "Authorization", ticket).wantStatus(http.StatusOK)
		n.doPublic("GET", "/spaces/s/owners/bob/usage", nil, "Authorization", ticket).wantStatus(http.StatusForbidden)
	})
}

func TestDeclaredLengthsOfOwnersDoNotBlockOthers(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"quota_bytes": 1000`)
		n.declareAs("eve", "1001").wantStatus(http.StatusRequestEntityTooLarge)
		declared := n.declareAs("eve", "1000").upload()
		n.tryPutAs("ann", 600).wantStatus(http.StatusOK)

		// The bytes count as they arrive.
		declared.patch(0, random(400)).wantStatus(http.StatusNoContent)
		n.advance(time.Second)
		declared.patch(400, random(1)).wantStatus(http.StatusRequestEntityTooLarge)
		n.usage().wantFields("used_bytes", "1000")
	})
}

func TestDerivedFileMayExceedQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"quota_bytes": 1000, "owner_quota_bytes": 1000`)
		id := n.tryPutAs("ann", 1000).field("file_id")
		n.do("PUT", "/files/"+id+"/derived/small", bytes.NewReader(random(100))).wantStatus(http.StatusOK)
		n.usage().wantFields("used_bytes", "1100")
	})
}

func TestSearchByNameIgnoresCaseAndFollowsRenames(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.do("POST", "/spaces/s/files?name="+url.QueryEscape("Été.txt"), strings.NewReader("a")).field("file_id")
		n.do("POST", "/spaces/s/files?name=other.txt", strings.NewReader("b")).wantStatus(http.StatusOK)
		expectOnlyBy := func(queries ...string) {
			for _, query := range []string{"name=éTÉ.TXT", "name=été", "name_contains=TÉ.", "name=winter.txt"} {
				filter, value, _ := strings.Cut(query, "=")
				resp := n.do("GET", "/spaces/s/files?"+filter+"="+url.QueryEscape(value), nil)
				if slices.Contains(queries, query) {
					resp.wantFields("files.0.file_id", id)
				} else if text := resp.Body.String(); strings.Contains(text, "file_id") {
					t.Errorf("%s: got %s, want no files", query, text)
				}
			}
		}

		expectOnlyBy("name=éTÉ.TXT", "name_contains=TÉ.")
		n.doJSON("PATCH", "/files/"+id, `{"name": "Winter.txt"}`).wantStatus(http.StatusOK)
		expectOnlyBy("name=winter.txt")
	})
}
