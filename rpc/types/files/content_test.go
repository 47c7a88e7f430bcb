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

func TestNothingThatWasUploadedCanRunAsAPage(t *testing.T) {
	withNode(t, func(n *node) {
		for content, want := range map[string][2]string{
			"<html><script>alert(1)</script>":                {"text/html", "attachment"},
			`<svg xmlns="http://www.w3.org/2000/svg"></svg>`: {"image/svg+xml", "attachment"},
			pngStart: {"image/png", "inline"},
		} {
			n.content(n.put("name=../../a.png", []byte(content))).is(http.StatusOK, "Content-Type", want[0], "Content-Disposition", want[1]+"; filename=a.png",
				"X-Content-Type-Options", "nosniff", "Content-Security-Policy", "sandbox", "Cache-Control", "private, no-store")
		}
	})
}

func TestRangesAndConditionsWorkAcrossPages(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(150 * 3) // 150 parts need three pages
		u := n.create(len(data))
		for i := 0; i < len(data); i += 3 {
			u.patch(i, data[i:i+3]).is(http.StatusNoContent)
		}

		get := func(header ...string) response { return n.do("GET", "/files/"+u.id+"/content", nil, header...) }
		for _, first := range []int{0, 190, 191, 192, 193, 383, 384, 440} {
			get("Range", fmt.Sprintf("bytes=%d-%d", first, first+9)).is(http.StatusPartialContent).equals(data[first : first+10])
		}

		get("Range", "bytes=450-").is(http.StatusRequestedRangeNotSatisfiable)
		get("Range", "bytes="+strings.Repeat("0-0,", 20)+"1-1").is(http.StatusOK).equals(data)
		get("If-None-Match", get().Header().Get("Etag")).is(http.StatusNotModified)
		n.do("DELETE", "/files/"+u.id, nil).is(http.StatusOK)
		n.expectNoBytes()
	})
}

func TestChangedBytesInTheBucketAreNeverSent(t *testing.T) {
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
		if got := n.content(id).is(http.StatusOK, "Content-Length", fmt.Sprint(len(data))).Body.Bytes(); len(got) > 1_500_000 || !bytes.HasPrefix(data, got) {
			n.t.Errorf("got %d bytes, want only right ones from before the damage", len(got))
		}

		damage(10)
		n.content(id).is(http.StatusInternalServerError, "Content-Length", "", "Cache-Control", "no-store")
		_, err := n.bucket.DeleteObject(bucketName, key)
		n.must(err)
		n.content(id).is(http.StatusInternalServerError)
	})
}

func TestAnObjectOutlivesItsFileForBackups(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		n.do("DELETE", "/files/"+n.put("", random(10)), nil).is(http.StatusOK)
		n.jump(1) // the seven days begin when the sweep finds the blob unused
		if n.jump(1 + 6); len(n.objects()) != 1 {
			n.t.Error("the object is gone after six days, want seven")
		}

		if n.jump(1 + 8); len(n.objects()) != 0 {
			n.t.Error("the object is still there after eight days")
		}
	})
}

func TestAFailingBucketIsAHealthIssueAndCostsNeitherQuotaNorDownloads(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		id := n.put("", []byte("hello"))
		share := n.call("POST", "/files/"+id+"/shares", `{"max_downloads": 1}`).field("url")
		n.bucketFails.Store(true)
		n.visit("GET", share, nil).is(http.StatusServiceUnavailable)
		n.do("POST", "/spaces/s/files", strings.NewReader("abc")).is(http.StatusServiceUnavailable)
		n.do("POST", "/spaces/s/uploads", strings.NewReader("abc"), "Tus-Resumable", "1.0.0", "Upload-Length", "300", "Content-Type", "application/offset+octet-stream").
			is(http.StatusServiceUnavailable)

		n.usage().has("used_bytes", "5")
		if got := n.service.HealthIssues(); len(got) != 1 {
			n.t.Errorf("got the health issues %v, want one for the bucket", got)
		}

		n.bucketFails.Store(false)
		n.visit("GET", share, nil).is(http.StatusOK)
		if n.put("", []byte("abc")); len(n.service.HealthIssues()) != 0 {
			n.t.Errorf("got the health issues %v although the bucket works again", n.service.HealthIssues())
		}
	})
}

func TestAShareHasAnExactNumberOfDownloads(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.put("", []byte("hello"))
		url := n.call("POST", "/files/"+id+"/shares", `{"max_downloads": 3}`).field("url")
		n.visit("HEAD", url, nil).is(http.StatusOK)

		var downloads sync.WaitGroup
		var succeeded atomic.Int32
		for range 50 {
			downloads.Go(func() {
				if n.visit("GET", url, nil).Body.String() == "hello" {
					succeeded.Add(1)
				}
			})
		}

		if downloads.Wait(); succeeded.Load() != 3 {
			n.t.Errorf("%d downloads succeeded, want 3", succeeded.Load())
		}

		n.visit("GET", url, nil).is(http.StatusGone)
	})
}

func TestAShareEndsWithItsTimeItsRevocationOrItsFile(t *testing.T) {
	withNode(t, func(n *node) {
		for _, end := range []func(file, share string){
			func(string, string) { n.pass(time.Minute) },
			func(file, share string) { n.do("DELETE", "/files/"+file+"/shares/"+share, nil).is(http.StatusOK) },
			func(file, _ string) { n.do("DELETE", "/files/"+file, nil).is(http.StatusOK) },
		} {
			id := n.put("", []byte("hello"))
			share := n.call("POST", "/files/"+id+"/shares", `{"expires_in": 60}`)
			n.visit("GET", share.field("url"), nil).is(http.StatusOK)
			n.visit("GET", share.field("url")+"0", nil).is(http.StatusForbidden)
			end(id, share.field("share_id"))
			n.visit("GET", share.field("url"), nil).is(http.StatusGone)
		}
	})
}

func TestATicketReachesOnlyTheFilesOfItsUser(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/spaces/other", "{}").is(http.StatusOK)
		ann := "Bearer " + n.call("POST", "/spaces/s/tickets", `{"user_id": "ann", "max_bytes": 5, "expires_in": 60}`).field("ticket")
		do := func(method, path, body string) response {
			return n.visit(method, path, strings.NewReader(body), "Authorization", ann)
		}
		own := do("POST", "/spaces/s/files", "hello").has("owner", "ann").field("file_id")
		do("POST", "/spaces/s/files", "hello!").is(http.StatusRequestEntityTooLarge)
		do("POST", "/spaces/s/files?owner=bob", "hello").is(http.StatusForbidden)
		do("POST", "/spaces/other/files", "hello").is(http.StatusForbidden)
		do("GET", "/files/"+own+"/content", "").is(http.StatusOK, "Access-Control-Allow-Origin", "*")
		do("PATCH", "/files/"+own, `{"retain_until": "2100-01-01T00:00:00Z"}`).is(http.StatusForbidden)
		do("POST", "/spaces/s/tickets", `{"user_id": "bob"}`).is(http.StatusNotFound)

		bobs := "/files/" + n.put("owner=bob", []byte("secret"))
		changes := [][3]string{{"PATCH", bobs, `{"name": "x"}`}, {"DELETE", bobs, ""}, {"POST", bobs + "/shares", "{}"}}
		for _, q := range append(changes, [3]string{"GET", bobs}, [3]string{"GET", bobs + "/content"}) {
			do(q[0], q[1], q[2]).is(http.StatusNotFound)
			n.as("admin:files:other", func() { n.call(q[0], q[1], "%s", q[2]).is(http.StatusNotFound) })
		}
		do("GET", "/spaces/s/files", "").has("files.count", "1", "files.0.file_id", own)
		do("GET", "/spaces/s/files?owner=bob", "").is(http.StatusForbidden)

		n.call("PATCH", bobs, `{"readers": ["ann", "eve"]}`).is(http.StatusOK)
		do("GET", bobs+"/content", "").is(http.StatusOK)
		do("GET", bobs, "").has("readers.count", "0")
		for _, q := range changes {
			do(q[0], q[1], q[2]).is(http.StatusNotFound)
		}
		old := n.call("POST", "/spaces/other/tickets", `{"user_id": "ann"}`).field("ticket")
		n.do("DELETE", "/spaces/other", nil).is(http.StatusOK)
		n.call("PUT", "/spaces/other", "{}").is(http.StatusOK)
		n.visit("GET", "/spaces/other/files?ticket="+old, nil).is(http.StatusUnauthorized)
		n.pass(61 * time.Second)
		do("GET", "/files/"+own, "").is(http.StatusUnauthorized)
	})
}

func TestBrowsersOfAnyOriginMayUpload(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.create(1)
		for target, method := range map[string]string{"/spaces/s/uploads": "POST", u.url: "PATCH"} {
			n.do("OPTIONS", target, nil, "Origin", "https://shop.example", "Access-Control-Request-Method", method).
				is(http.StatusNoContent, "Access-Control-Allow-Origin", "*")
		}

		u.head().is(http.StatusOK, "Access-Control-Expose-Headers", "*", "Upload-Expires", "Sun, 02 Jan 2000 00:00:00 GMT")
		n.do("OPTIONS", "/spaces/s/uploads", nil).is(http.StatusOK, "Tus-Version", "1.0.0", "Tus-Max-Size", "10737418240")

		// Without a ticket, a page must not use the rights that its visitor's network has.
		n.do("POST", "/spaces/s/files", strings.NewReader("x"), "Origin", "https://evil.example", "Sec-Fetch-Site", "cross-site").is(http.StatusForbidden)
	})
}

func TestOnlyAPublicSpaceIsServedWithoutACredential(t *testing.T) {
	withNode(t, func(n *node) {
		id := n.put("", []byte("hello"))
		n.visit("GET", n.file(id).field("url"), nil).is(http.StatusUnauthorized)
		n.space(`"public": true, "cdn_url": "https://cdn.example/"`)

		url := n.file(id).has("url", "https://cdn.example/api/v1/files/"+id+"/content").field("url")
		n.visit("GET", url, nil).is(http.StatusOK, "Cache-Control", "public, max-age=31536000, immutable")
		n.visit("GET", url, nil, "If-Match", `"other"`).is(http.StatusPreconditionFailed, "Cache-Control", "no-store")
		n.visit("GET", "/files/"+id, nil).is(http.StatusUnauthorized)
		n.call("PATCH", "/files/"+id, `{"expires_at": "2000-01-01T00:01:00Z", "metadata": {"a": "b"}}`).is(http.StatusOK)
		n.visit("GET", url, nil).is(http.StatusOK, "Cache-Control", "public, max-age=60, immutable")
		n.call("PATCH", "/files/"+id, `{"metadata": {}}`).has("metadata", "map[]")
	})
}

func TestRetentionOutlastsDeletionAndExpiry(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"expire_days": 1`)
		id := n.put("", []byte("hello"))
		n.file(id).has("expires_at", "2000-01-02T00:00:00Z")
		n.call("PATCH", "/files/"+id, `{"expires_at": "2000-01-01T00:01:00Z", "retain_until": "2000-01-01T00:02:00Z"}`).has("expires_at", "2000-01-01T00:02:00Z")
		n.as("write:files", func() { n.call("PATCH", "/files/"+id, `{"retain_until": null}`).is(http.StatusConflict) })
		n.pass(119 * time.Second)
		n.do("DELETE", "/files/"+id, nil).is(http.StatusConflict)
		n.content(id).is(http.StatusOK)
		time.Sleep(time.Second)
		n.content(id).is(http.StatusNotFound)
		n.expectNoBytes()
	})
}

func TestPagesOfASearchHaveEachFileOnceNewestFirst(t *testing.T) {
	withNode(t, func(n *node) {
		var want []string
		for i := range 30 {
			time.Sleep(time.Millisecond)
			id := n.put(fmt.Sprint("owner=u", i%2), []byte(pngStart[:len(pngStart)*(i%3)/2]))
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

		n.do("GET", "/spaces/s/files?sha256="+digest(nil), nil).has("files.count", "10")
		n.usage().has("files", "30", "types.0.type", "image/png", "types.0.files", "20", "days.0.started", "30")
	})
}

func TestANodeThatIsBehindCatchesUpBeforeItRejectsOrAccepts(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"public": true, "types": ["text/*"]`)
		id := n.put("", []byte("text"))
		image := n.create(len(pngStart))

		share := n.call("POST", "/files/"+id+"/shares", "{}").field("url")
		ticket := n.call("POST", "/spaces/s/tickets", `{"user_id": "ann"}`).field("ticket")
		for _, request := range []func(){
			func() { n.create(1) },
			func() { n.put("", []byte("text")) },
			func() { n.usage().is(http.StatusOK) },
			func() { n.visit("GET", share, nil).is(http.StatusOK) },
			func() { n.visit("GET", "/files/"+id+"/content", nil).is(http.StatusOK) },
			func() { n.visit("GET", "/spaces/s/files?ticket="+ticket, nil).is(http.StatusOK) },
			func() { image.patch(0, []byte(pngStart)).is(http.StatusUnprocessableEntity) },
		} {
			n.Forget()
			request()
		}

		n.Forget()
		n.space("")
		n.visit("GET", "/spaces/s/files?ticket="+ticket, nil).is(http.StatusOK)
	})
}
