package files

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

func TestDownloadHeadersPreventScriptExecution(t *testing.T) {
	withNode(t, func(n *node) {
		for content, want := range map[string][2]string{
			"<html><script>alert(1)</script>":                {"text/html", "attachment"},
			`<svg xmlns="http://www.w3.org/2000/svg"></svg>`: {"image/svg+xml", "attachment"},
			pngHeader: {"image/png", "inline"},
		} {
			n.content(n.put("name=../../a.png", []byte(content))).wantStatus(http.StatusOK, "Content-Type", want[0], "Content-Disposition", want[1]+"; filename=a.png",
				"X-Content-Type-Options", "nosniff", "Content-Security-Policy", "sandbox", "Cache-Control", "private, no-store")
		}
	})
}

func TestRangeAndConditionalRequestsSpanPages(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(150 * 3) // the list of 150 parts spans three pages (state.Page)
		u := n.create(len(data))
		for i := 0; i < len(data); i += 3 {
			u.patch(i, data[i:i+3]).wantStatus(http.StatusNoContent)
		}

		get := func(header ...string) response { return n.do("GET", "/files/"+u.id+"/content", nil, header...) }
		for _, first := range []int{0, 190, 191, 192, 193, 383, 384, 440} {
			get("Range", fmt.Sprintf("bytes=%d-%d", first, first+9)).wantStatus(http.StatusPartialContent).wantBody(data[first : first+10])
		}

		get("Range", "bytes=450-").wantStatus(http.StatusRequestedRangeNotSatisfiable)
		get("Range", "bytes="+strings.Repeat("0-0,", 20)+"1-1").wantStatus(http.StatusOK).wantBody(data)
		get("If-None-Match", get().Header().Get("Etag")).wantStatus(http.StatusNotModified)
		n.do("DELETE", "/files/"+u.id, nil).wantStatus(http.StatusOK)
		n.expectNoBlobs()
	})
}

func TestDownloadNeverSendsCorruptBytesFromBucket(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		data := random(2 * mib)
		id := n.put("", data)

		key := n.objects()[0].Key
		damage := func(at int) {
			changed := bytes.Clone(data)
			copy(changed[at:], "0123456789")
			_, err := n.bucket.PutObject(bucketName, key, map[string]string{}, bytes.NewReader(changed), int64(len(changed)), nil)
			n.must(err)
		}

		damage(1_500_000)
		if got := n.content(id).wantStatus(http.StatusOK, "Content-Length", fmt.Sprint(len(data))).Body.Bytes(); len(got) > 1_500_000 || !bytes.HasPrefix(data, got) {
			n.t.Errorf("got %d bytes, want only correct bytes from before the damaged offset", len(got))
		}

		damage(10)
		n.content(id).wantStatus(http.StatusInternalServerError, "Content-Length", "", "Cache-Control", "no-store")
		_, err := n.bucket.DeleteObject(bucketName, key)
		n.must(err)
		n.content(id).wantStatus(http.StatusInternalServerError)
	})
}

func TestObjectIsRetainedSevenDaysAfterDeletion(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		n.do("DELETE", "/files/"+n.put("", random(10)), nil).wantStatus(http.StatusOK)
		n.jumpDays(1) // the 7-day retention period starts when the sweep deletes the blob
		if n.jumpDays(1 + 6); len(n.objects()) != 1 {
			n.t.Error("the object is gone after six days, want seven")
		}

		if n.jumpDays(1 + 8); len(n.objects()) != 0 {
			n.t.Error("the object is still there after eight days")
		}
	})
}

func TestBucketFailureRaisesHealthIssueAndConsumesNoQuotaOrShare(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		id := n.put("", []byte("hello"))
		share := n.doJSON("POST", "/files/"+id+"/shares", `{"max_downloads": 1}`).field("url")
		n.bucketFails.Store(true)
		n.doPublic("GET", share, nil).wantStatus(http.StatusServiceUnavailable)
		n.do("POST", "/spaces/s/files", strings.NewReader("abc")).wantStatus(http.StatusServiceUnavailable)
		n.do("POST", "/spaces/s/uploads", strings.NewReader("abc"), "Tus-Resumable", "1.0.0", "Upload-Length", "300", "Content-Type", "application/offset+octet-stream").
			wantStatus(http.StatusServiceUnavailable)

		n.usage().wantFields("used_bytes", "5")
		if got := n.service.HealthIssues(); len(got) != 1 {
			n.t.Errorf("got the health issues %v, want one for the bucket", got)
		}

		n.bucketFails.Store(false)
		n.doPublic("GET", share, nil).wantStatus(http.StatusOK)
		if n.put("", []byte("abc")); len(n.service.HealthIssues()) != 0 {
			n.t.Errorf("got the health issues %v although the bucket works again", n.service.HealthIssues())
		}
	})
}

func TestShareEnforcesMaxDownloadsUnderConcurrency(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.put("", []byte("hello"))
		url := n.doJSON("POST", "/files/"+id+"/shares", `{"max_downloads": 3}`).field("url")
		n.doPublic("HEAD", url, nil).wantStatus(http.StatusOK)

		var downloads sync.WaitGroup
		var succeeded atomic.Int32
		for range 50 {
			downloads.Go(func() {
				if n.doPublic("GET", url, nil).Body.String() == "hello" {
					succeeded.Add(1)
				}
			})
		}

		if downloads.Wait(); succeeded.Load() != 3 {
			n.t.Errorf("%d downloads succeeded, want 3", succeeded.Load())
		}

		n.doPublic("GET", url, nil).wantStatus(http.StatusGone)
	})
}

func TestShareIsGoneAfterExpiryRevocationOrFileDeletion(t *testing.T) {
	withNode(t, func(n *node) {
		for _, invalidate := range []func(file, share string){
			func(string, string) { n.advance(time.Minute) },
			func(id, sid string) { n.do("DELETE", "/files/"+id+"/shares/"+sid, nil).wantStatus(http.StatusOK) },
			func(file, _ string) { n.do("DELETE", "/files/"+file, nil).wantStatus(http.StatusOK) },
		} {
			id := n.put("", []byte("hello"))
			share := n.doJSON("POST", "/files/"+id+"/shares", `{"expires_in": 60}`)
			n.doPublic("GET", share.field("url"), nil).wantStatus(http.StatusOK)
			n.doPublic("GET", share.field("url")+"0", nil).wantStatus(http.StatusForbidden)
			invalidate(id, share.field("share_id"))
			n.doPublic("GET", share.field("url"), nil).wantStatus(http.StatusGone)
		}
	})
}

func TestReadOnlyTicketAndTicketInURLCannotWrite(t *testing.T) {
	withNode(t, func(n *node) {
		file := "/files/" + n.put("owner=ann", []byte("hello"))
		n.doJSON("PUT", file+"/derived/thumbnail", "small").wantStatus(http.StatusOK)
		share := n.doJSON("POST", file+"/shares", "{}").field("share_id")
		full := n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		readOnly := n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann", "read_only": true}`).wantFields("read_only", "true").field("ticket")

		for _, path := range []string{file, file + "/content", file + "/derived/thumbnail", "/spaces/s/files"} {
			n.doPublic("GET", path+"?ticket="+readOnly, nil).wantStatus(http.StatusOK)
			n.doPublic("GET", path+"?ticket="+full, nil).wantStatus(http.StatusOK)
		}
		n.doPublic("GET", "/files/"+n.put("owner=bob", []byte("secret"))+"/content?ticket="+readOnly, nil).wantStatus(http.StatusNotFound)

		for _, req := range [][3]string{
			{"POST", "/spaces/s/files", "x"}, {"POST", "/spaces/s/uploads"}, {"PATCH", file, `{"name": "x"}`},
			{"POST", file + "/shares", "{}"}, {"DELETE", file + "/shares/" + share}, {"DELETE", file},
		} {
			n.doPublic(req[0], req[1], strings.NewReader(req[2]), "Authorization", "Bearer "+readOnly).wantStatus(http.StatusForbidden)
			n.doPublic(req[0], req[1]+"?ticket="+full, strings.NewReader(req[2])).wantStatus(http.StatusForbidden)
		}
	})
}

func TestShareOfTicketLastsAtMostAWeek(t *testing.T) {
	withNode(t, func(n *node) {
		shares := "/files/" + n.put("owner=ann", []byte("hello")) + "/shares"
		auth := "Bearer " + n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")

		n.doPublic("POST", shares, strings.NewReader(`{"expires_in": 604800}`), "Authorization", auth).wantStatus(http.StatusOK)
		n.doPublic("POST", shares, strings.NewReader(`{"expires_in": 604801}`), "Authorization", auth).wantStatus(http.StatusBadRequest)
		n.doJSON("POST", shares, `{"expires_in": 604801}`).wantStatus(http.StatusOK)
	})
}

func TestTicketGrantsAccessOnlyToOwnFiles(t *testing.T) {
	withNode(t, func(n *node) {
		n.doJSON("PUT", "/spaces/other", "{}").wantStatus(http.StatusOK)
		annAuth := "Bearer " + n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann", "max_bytes": 5, "expires_in": 60}`).field("ticket")
		do := func(method, path, body string) response {
			return n.doPublic(method, path, strings.NewReader(body), "Authorization", annAuth)
		}
		own := do("POST", "/spaces/s/files", "hello").wantFields("owner", "ann").field("file_id")
		do("POST", "/spaces/s/files", "hello!").wantStatus(http.StatusRequestEntityTooLarge)
		do("POST", "/spaces/s/files?owner=bob", "hello").wantStatus(http.StatusForbidden)
		do("POST", "/spaces/other/files", "hello").wantStatus(http.StatusForbidden)
		do("GET", "/files/"+own+"/content", "").wantStatus(http.StatusOK, "Access-Control-Allow-Origin", "*")
		do("PATCH", "/files/"+own, `{"retain_until": "2100-01-01T00:00:00Z"}`).wantStatus(http.StatusForbidden)
		do("POST", "/spaces/s/tickets", `{"user_id": "bob"}`).wantStatus(http.StatusNotFound)

		bobsFile := "/files/" + n.put("owner=bob", []byte("secret"))
		changes := [][3]string{{"PATCH", bobsFile, `{"name": "x"}`}, {"DELETE", bobsFile, ""}, {"POST", bobsFile + "/shares", "{}"}}
		for _, req := range append(changes, [3]string{"GET", bobsFile}, [3]string{"GET", bobsFile + "/content"}) {
			do(req[0], req[1], req[2]).wantStatus(http.StatusNotFound)
			n.withGrant("admin:files:other", func() { n.doJSON(req[0], req[1], "%s", req[2]).wantStatus(http.StatusNotFound) })
		}
		do("GET", "/spaces/s/files", "").wantFields("files.count", "1", "files.0.file_id", own)
		do("GET", "/spaces/s/files?owner=bob", "").wantStatus(http.StatusForbidden)

		n.doJSON("PATCH", bobsFile, `{"readers": ["ann", "eve"]}`).wantStatus(http.StatusOK)
		do("GET", bobsFile+"/content", "").wantStatus(http.StatusOK)
		do("GET", bobsFile, "").wantFields("readers.count", "0")
		for _, req := range changes {
			do(req[0], req[1], req[2]).wantStatus(http.StatusNotFound)
		}
		staleTicket := n.doJSON("POST", "/spaces/other/tickets", `{"user_id": "ann"}`).field("ticket")
		n.do("DELETE", "/spaces/other", nil).wantStatus(http.StatusOK)
		n.doJSON("PUT", "/spaces/other", "{}").wantStatus(http.StatusOK)
		n.doPublic("GET", "/spaces/other/files?ticket="+staleTicket, nil).wantStatus(http.StatusUnauthorized)
		n.advance(61 * time.Second)
		do("GET", "/files/"+own, "").wantStatus(http.StatusUnauthorized)
	})
}

func TestCORSAllowsUploadsFromAnyOrigin(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.create(1)
		for target, method := range map[string]string{"/spaces/s/uploads": "POST", u.url: "PATCH"} {
			n.do("OPTIONS", target, nil, "Origin", "https://shop.example", "Access-Control-Request-Method", method).
				wantStatus(http.StatusNoContent, "Access-Control-Allow-Origin", "*")
		}

		u.head().wantStatus(http.StatusOK, "Access-Control-Expose-Headers", "*", "Upload-Expires", "Sat, 01 Jan 2000 01:00:00 GMT")
		n.do("OPTIONS", "/spaces/s/uploads", nil).wantStatus(http.StatusOK, "Tus-Version", "1.0.0", "Tus-Max-Size", "10737418240")

		// CSRF protection: without a ticket, a cross-site page must not get the rights of the browser's network location.
		n.do("POST", "/spaces/s/files", strings.NewReader("x"), "Origin", "https://evil.example", "Sec-Fetch-Site", "cross-site").wantStatus(http.StatusForbidden)
	})
}

func TestDownloadWithoutCredentialRequiresPublicSpace(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.put("", []byte("hello"))
		n.doPublic("GET", n.file(id).field("url"), nil).wantStatus(http.StatusUnauthorized)
		n.putSpace(`"public": true, "cdn_url": "https://cdn.example/"`)

		url := n.file(id).wantFields("url", "https://cdn.example/api/v1/files/"+id+"/content").field("url")
		n.doPublic("GET", url, nil).wantStatus(http.StatusOK, "Cache-Control", "public, max-age=31536000, immutable")
		n.doPublic("GET", url, nil, "If-Match", `"other"`).wantStatus(http.StatusPreconditionFailed, "Cache-Control", "no-store")
		n.doPublic("GET", "/files/"+id, nil).wantStatus(http.StatusUnauthorized)
		n.doJSON("PATCH", "/files/"+id, `{"expires_at": "2000-01-01T00:01:00Z", "metadata": {"a": "b"}}`).wantStatus(http.StatusOK)
		n.doPublic("GET", url, nil).wantStatus(http.StatusOK, "Cache-Control", "public, max-age=60, immutable")
		n.doJSON("PATCH", "/files/"+id, `{"metadata": {}}`).wantFields("metadata", "map[]")
	})
}

func TestRetentionBlocksDeletionAndExpiry(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"expire_days": 1`)
		id := n.put("", []byte("hello"))
		n.file(id).wantFields("expires_at", "2000-01-02T00:00:00Z")
		n.doJSON("PATCH", "/files/"+id, `{"expires_at": "2000-01-01T00:01:00Z", "retain_until": "2000-01-01T00:02:00Z"}`).wantFields("expires_at", "2000-01-01T00:02:00Z")
		n.withGrant("write:files", func() { n.doJSON("PATCH", "/files/"+id, `{"retain_until": null}`).wantStatus(http.StatusConflict) })
		n.advance(119 * time.Second)
		n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusConflict)
		n.content(id).wantStatus(http.StatusOK)
		time.Sleep(time.Second)
		n.content(id).wantStatus(http.StatusNotFound)
		n.expectNoBlobs()
	})
}

func TestListPaginatesFilesNewestFirst(t *testing.T) {
	withNode(t, func(n *node) {
		var want []string
		for i := range 30 {
			time.Sleep(time.Millisecond)
			id := n.put(fmt.Sprint("owner=u", i%2), []byte(pngHeader[:len(pngHeader)*(i%3)/2]))
			if i%2 == 0 && i%3 != 0 {
				want = append([]string{id}, want...)
			}
		}

		var got []string
		for token := ""; len(got) == 0 || token != ""; {
			page := n.do("GET", "/spaces/s/files?owner=u0&type=image/*&page_size=3&page_token="+token, nil)
			for i := 0; fmt.Sprint(i) != page.field("files.count"); i++ {
				got = append(got, page.field(fmt.Sprintf("files.%d.file_id", i)))
			}
			token = page.field("next_page_token")
		}

		if fmt.Sprint(got) != fmt.Sprint(want) {
			n.t.Errorf("got %v, want %v", got, want)
		}

		n.do("GET", "/spaces/s/files?sha256="+digest(nil), nil).wantFields("files.count", "10")
		n.usage().wantFields("files", "30", "types.0.type", "image/png", "types.0.files", "20", "days.0.started", "30")
	})
}

func TestNodeWithStaleCatalogCatchesUpBeforeResponding(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"public": true, "types": ["text/*"]`)
		id := n.put("", []byte("text"))
		image := n.create(len(pngHeader))

		share := n.doJSON("POST", "/files/"+id+"/shares", "{}").field("url")
		ticket := n.doJSON("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		for _, request := range []func(){
			func() { n.create(1) },
			func() { n.put("", []byte("text")) },
			func() { n.usage().wantStatus(http.StatusOK) },
			func() { n.doPublic("GET", share, nil).wantStatus(http.StatusOK) },
			func() { n.doPublic("GET", "/files/"+id+"/content", nil).wantStatus(http.StatusOK) },
			func() { n.doPublic("GET", "/spaces/s/files?ticket="+ticket, nil).wantStatus(http.StatusOK) },
			func() { image.patch(0, []byte(pngHeader)).wantStatus(http.StatusUnprocessableEntity) },
		} {
			n.ClearCatalogCaches()
			request()
		}

		n.ClearCatalogCaches()
		n.putSpace("")
		n.doPublic("GET", "/spaces/s/files?ticket="+ticket, nil).wantStatus(http.StatusOK)
	})
}
