package files

import (
	"bytes"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestAFileOfAnySizeComesBack(t *testing.T) {
	inBothStores(t, func(n *node) {
		for _, size := range []int{0, 1, 128 << 10, 128<<10 + 1, 8*mib + 5} {
			data := random(size)
			n.expectFile(n.put("name=a", data), data)
			chunked := n.do("POST", "/spaces/s/files", io.MultiReader(bytes.NewReader(data)))
			n.expectFile(chunked.field("file_id"), data)
		}

		n.expectFile(n.create(0).id, nil)
	})
}

func TestOfTwoWritersAtOneOffsetOneWins(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(12 * mib)
		u := n.create(len(data))
		body, first := u.begin(0)
		_, _ = body.Write(bytes.Repeat([]byte("x"), mib))
		u.patch(0, data).is(http.StatusNoContent)
		_ = body.Close()
		(<-first).is(http.StatusConflict)
		u.expectOffset(12_582_912)
		n.expectFile(u.id, data)
		n.do("DELETE", "/files/"+u.id, nil).is(http.StatusOK)
		n.expectNoBytes()
	})
}

func TestTheBytesBeforeABrokenConnectionCount(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(10_000_000)
		u := n.create(len(data))
		u.stream(0, io.MultiReader(bytes.NewReader(data[:5_000_000]), iotest.ErrReader(io.ErrUnexpectedEOF)))
		u.expectOffset(5_000_000)
		n.content(u.id).is(http.StatusConflict)
		u.patch(5_000_000, data[5_000_000:]).is(http.StatusNoContent, "Upload-Offset", "10000000")
		n.expectFile(u.id, data)
	})
}

func TestTheBytesOfASilentClientAreStoredAfterFiveSeconds(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.create(100)
		body, responded := u.begin(0)
		_, _ = body.Write(random(40))
		n.pass(4 * time.Second)
		u.expectOffset(0)
		n.pass(time.Second)
		u.expectOffset(40)
		_, _ = body.Write(random(60))
		_ = body.Close()
		(<-responded).is(http.StatusNoContent)
		n.expectFile(u.id, slices.Concat(random(40), random(60)))
	})
}

func TestAWrongDigestRejectsTheFilePermanently(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(1000)
		u := n.create(len(data), metadata("sha256", digest(nil))...)
		u.patch(0, data[:500]).is(http.StatusNoContent)
		u.patch(500, data[500:]).is(http.StatusUnprocessableEntity)
		u.head().is(http.StatusGone)
		u.patch(1000, nil).is(http.StatusGone)
		n.file(u.id).has("state", "refused")
		n.content(u.id).is(http.StatusForbidden)
		n.do("POST", "/spaces/s/files?sha256="+digest(nil), bytes.NewReader(data)).is(http.StatusUnprocessableEntity)
		n.tryCreate(append(metadata("sha256", digest(data)), "Upload-Length", "0")...).is(http.StatusUnprocessableEntity)
		n.tryCreate("Upload-Metadata", "sha256 not-base64", "Upload-Length", "1").is(http.StatusBadRequest)
		n.usage().has("used_bytes", "0", "uploading", "0")
		n.expectNoBytes()
	})
}

func TestATypeCannotHideBehindTinyParts(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"types": ["text/plain", "image/*"]`)
		page := []byte("<html><script>alert(1)</script></html>")
		u := n.create(len(page))
		for i := range len(page) - 1 {
			u.patch(i, page[i:i+1]).is(http.StatusNoContent)
		}

		u.patch(len(page)-1, page[len(page)-1:]).is(http.StatusUnprocessableEntity)
		n.join(n.partial(page[:2]), n.partial(page[2:])).is(http.StatusUnprocessableEntity)
		n.file(n.put("", []byte(pngStart))).has("content_type", "image/png")
		n.call("PUT", "/spaces/s", `{"types": ["image/jpg"]}`).is(http.StatusBadRequest)
	})
}

func (n *node) partial(data []byte) upload {
	u := n.create(len(data), "Upload-Concat", "partial")
	u.patch(0, data).is(http.StatusNoContent)
	return u
}

func (n *node) join(parts ...upload) response {
	var urls []string
	for _, u := range parts {
		urls = append(urls, u.url)
	}
	return n.tryCreate("Upload-Concat", "final;"+strings.Join(urls, " "))
}

func TestPartialUploadsAreJoinedOnceWithoutMovingBytes(t *testing.T) {
	inBothStores(t, func(n *node) {
		var parts []upload
		var whole []byte
		for i := range 10 {
			data := random(i * 70_000)
			parts, whole = append(parts, n.partial(data)), append(whole, data...)
		}

		n.join(parts[1], parts[1]).is(http.StatusBadRequest)
		n.join(parts[1], n.create(1)).is(http.StatusBadRequest)

		before := n.blobRows()
		joined := n.join(parts...).upload()
		if again := n.join(parts...).upload(); again.id != joined.id || n.blobRows() != before {
			n.t.Errorf("got the files %s and %s, and %d rows of blobs after %d; want one file and no new rows", joined.id, again.id, n.blobRows(), before)
		}

		n.join(parts[:2]...).is(http.StatusBadRequest)
		joined.expectOffset(len(whole))
		n.file(joined.id).has("state", "ready", "sha256", "", "steps.0.name", "digest")
		n.content(joined.id).is(http.StatusOK).equals(whole)
		n.do("GET", "/files/"+joined.id+"/content", nil, "Range", "bytes=69999-210000").is(http.StatusPartialContent).equals(whole[69_999:210_001])
		n.usage().has("files", "1", "bytes", fmt.Sprint(len(whole)), "used_bytes", fmt.Sprint(len(whole)+1), "uploading", "1")
		n.do("DELETE", "/files/"+joined.id, nil).is(http.StatusOK)
		n.join(parts...).is(http.StatusBadRequest) // a late attempt does not bring the file back
		n.expectNoBytes()
	})
}

func TestAJoinedFileWithADigestWaitsForItsCheck(t *testing.T) {
	withNode(t, func(n *node) {
		for reported, state := range map[string]string{digest([]byte("ab")): "ready", digest(nil): "refused"} {
			header := append(metadata("sha256", digest([]byte("ab"))), "Upload-Concat", "final;"+n.partial([]byte("a")).url+" "+n.partial([]byte("b")).url)
			joined := n.tryCreate(header...).upload()
			n.content(joined.id).is(http.StatusForbidden, "Retry-After", "2")
			n.call("POST", "/files/"+joined.id+"/steps/digest", `{"state": "done", "sha256": %q}`, reported).has("state", state)
			n.tryCreate(header...).is(map[string]int{"ready": http.StatusCreated, "refused": http.StatusUnprocessableEntity}[state])
			n.tryCreate(header[2:]...).is(http.StatusForbidden)
		}
	})
}

func TestADeferredLengthFinishesTheFileWhenItIsDeclared(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"max_bytes": 10`)
		u := n.tryCreate("Upload-Defer-Length", "1").upload()
		u.patch(0, []byte("hello")).is(http.StatusNoContent)
		u.head().is(http.StatusOK, "Upload-Defer-Length", "1")
		u.patch(5, []byte(" there")).is(http.StatusRequestEntityTooLarge)
		u.patch(5, nil, "Upload-Length", "11").is(http.StatusRequestEntityTooLarge)
		u.patch(5, nil, "Upload-Length", "5").is(http.StatusNoContent)
		n.expectFile(u.id, []byte("hello"))
		n.visit("DELETE", u.url, nil, "Tus-Resumable", "1.0.0").is(http.StatusNoContent)
		n.file(u.id).is(http.StatusNotFound)
	})
}

func TestTheDraftOfTheIETFResumesToo(t *testing.T) {
	withNode(t, func(n *node) {
		const version = "Upload-Draft-Interop-Version"
		created := n.do("POST", "/spaces/s/uploads", strings.NewReader("hel"), version, "6", "Upload-Complete", "?0")
		u := upload{n, created.Header().Get("Location"), created.Header().Get("Holdfast-File-Id")}
		n.visit("HEAD", u.url, nil, version, "6").is(http.StatusNoContent, "Upload-Offset", "3", "Upload-Complete", "?0")
		n.visit("PATCH", u.url, strings.NewReader("lo"), version, "6", "Upload-Offset", "3", "Upload-Complete", "?1", "Content-Type", "application/partial-upload")
		n.expectFile(u.id, []byte("hello"))
		n.do("POST", "/spaces/s/uploads", nil, append(metadata("sha256", digest([]byte("x"))), version, "6", "Upload-Complete", "?1")...).is(http.StatusUnprocessableEntity)
	})
}

func TestPartialUploadsCanBeFoundAndDeletedButNotRead(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.partial([]byte("hello"))
		n.do("GET", "/spaces/s/files", nil).has("files.count", "1", "files.0.file_id", u.id, "files.0.state", "uploading")
		n.as("admin:files", func() { n.content(u.id).is(http.StatusConflict) })
		n.call("PATCH", "/files/"+u.id, `{"retain_until": "2100-01-01T00:00:00Z"}`).is(http.StatusConflict)
		n.do("DELETE", "/files/"+u.id, nil).is(http.StatusOK)
		n.usage().has("used_bytes", "0")
	})
}

func TestAQuotaCountsDeclaredLengths(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"quota_bytes": 1000, "max_bytes": 600`)
		n.tryCreate("Upload-Length", "601").is(http.StatusRequestEntityTooLarge)

		var creating sync.WaitGroup
		responses := make([]response, 20)
		for i := range responses {
			creating.Go(func() { responses[i] = n.tryCreate("Upload-Length", "300") })
		}
		creating.Wait()

		created := slices.DeleteFunc(responses, func(a response) bool { return a.Code == http.StatusRequestEntityTooLarge })
		if len(created) != 3 {
			n.t.Fatalf("%d uploads of 300 bytes were created, want 3", len(created))
		}

		deferred := n.tryCreate("Upload-Defer-Length", "1").upload()
		deferred.patch(0, random(101)).is(http.StatusRequestEntityTooLarge)
		n.visit("DELETE", created[0].upload().url, nil, "Tus-Resumable", "1.0.0").is(http.StatusNoContent)
		n.pass(time.Second)
		deferred.patch(0, random(101)).is(http.StatusNoContent)
		n.usage().has("used_bytes", "701", "uploading", "3", "files", "0")
	})
}

func TestARepeatedRequestWithAKeyFindsItsFile(t *testing.T) {
	withNode(t, func(n *node) {
		n.space(`"quota_bytes": 1010`)
		data := random(1000)
		post := func(body io.Reader) response { return n.do("POST", "/spaces/s/files", body, "Idempotency-Key", "k") }
		post(io.MultiReader(bytes.NewReader(data[:400]), iotest.ErrReader(io.ErrUnexpectedEOF))).is(http.StatusServiceUnavailable)
		post(bytes.NewReader(random(999))).is(http.StatusConflict)
		id := post(bytes.NewReader(data)).field("file_id")
		post(bytes.NewReader(data)).has("file_id", id)
		post(bytes.NewReader(slices.Concat(data[:999], []byte("?")))).is(http.StatusConflict)
		n.expectFile(id, data)

		n.do("POST", "/spaces/s/files?name=other", bytes.NewReader(data), "Idempotency-Key", "k").is(http.StatusConflict)
		n.do("DELETE", "/files/"+id, nil).is(http.StatusOK)
		n.pass(time.Second)
		if again := post(bytes.NewReader(random(999))).field("file_id"); again == id {
			n.t.Error("after a deletion, the key has given the old URL other bytes")
		}

		first := n.create(10, "Idempotency-Key", "t")
		second := n.create(10, "Idempotency-Key", "t")
		if first.url != second.url {
			n.t.Errorf("got the uploads %s and %s, want one", first.url, second.url)
		}
		n.usage().has("files", "1", "uploading", "1")
	})
}

func TestALateAttemptDoesNotBringADeletedFileBack(t *testing.T) {
	withNode(t, func(n *node) {
		n.space("")

		// An empty file needs no quota, so its creation has only two steps: the search for the key, and the command.
		post := func() response { return n.do("POST", "/spaces/s/files", strings.NewReader(""), "Idempotency-Key", "k") }

		// In the second round, both attempts find the tombstone of the first.
		for range 2 {
			n.pass(time.Second)            // the leader's own steps must not be counted
			n.BeforeStep(2, func(uint32) { // the caller repeats the request, and deletes the file
				n.do("DELETE", "/files/"+post().field("file_id"), nil).is(http.StatusOK)
			})
			post().is(http.StatusServiceUnavailable)
			n.usage().has("files", "0", "uploading", "0")
		}

		post().is(http.StatusOK)
		n.usage().has("files", "1")
	})
}

func TestAConditionalCreationMustNameTheDeletedFileOfItsKey(t *testing.T) {
	withNode(t, func(n *node) {
		n.space("")
		plain := func(header ...string) response {
			return n.do("POST", "/spaces/s/files", strings.NewReader("x"), header...)
		}

		resumable := func(header ...string) response { return n.tryCreate(append(header, "Upload-Length", "1")...) }
		for key, way := range map[string]struct {
			post func(header ...string) response
			idOf func(response) string
		}{
			"plain":     {plain, func(a response) string { return a.field("file_id") }},
			"resumable": {resumable, func(a response) string { return a.upload().id }},
		} {
			post := func(replaces string) response { return way.post("Idempotency-Key", key, "Holdfast-Replaces", replaces) }
			known := "none"
			for range 2 {
				id := way.idOf(post(known))
				if again := way.idOf(post(known)); again != id {
					t.Errorf("%s: a repetition got the file %s, want %s", key, again, id)
				}

				n.do("DELETE", "/files/"+id, nil).is(http.StatusOK)
				post(known).is(http.StatusPreconditionFailed, "Holdfast-File-Id", id)
				n.usage().has("files", "0", "uploading", "0")
				known = id
			}

			post("everything").is(http.StatusBadRequest)
			post(known[2:]).is(http.StatusBadRequest)
			way.post("Holdfast-Replaces", "none").is(http.StatusBadRequest)
		}
	})
}

func TestALostShardResponseLosesNoBytes(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(300_000)
		for step := 1; step <= 5; step++ {
			for _, fault := range []servetest.Fault{servetest.Lost, servetest.ResponseLost} {
				u := n.create(len(data))
				n.BeforeStep(step, func(shard uint32) { n.Shard(shard).FailNext(fault) })
				u.patch(0, data)

				// A step that is a query leaves the fault waiting, and it must not hit a later request.
				n.BeforeStep(0, nil)
				for _, shard := range n.Shards {
					shard.FailNext(servetest.None)
				}

				if u.head().Header().Get("Upload-Offset") == "0" {
					u.patch(0, data).is(http.StatusNoContent)
				}

				n.expectFile(u.id, data)
				n.do("DELETE", "/files/"+u.id, nil).is(http.StatusOK)
			}
		}

		n.expectNoBytes()
	})
}

func TestPublicUploadsWaitWhileTheirBuffersAreUsedUp(t *testing.T) {
	setup{memory: 1}.run(t, func(n *node) { // public uploads have one buffer of 8 MiB
		body, _ := n.create(9 * mib).begin(0)
		defer body.Close()
		_, _ = body.Write(random(5 * mib))
		synctest.Wait()

		begin := time.Now()
		n.create(100).patch(0, random(100)).is(http.StatusNoContent)
		if time.Since(begin) > 0 {
			n.t.Errorf("a small upload took %v, want no wait", time.Since(begin))
		}
		n.create(mib).patch(0, random(mib)).is(http.StatusNoContent)
		if waited := time.Since(begin); waited != 5*time.Second {
			n.t.Errorf("a large upload took %v, want the 5s until the parts of the others end", waited)
		}
	})
}

func TestPublicUploadsLeaveBuffersForUploadsWithAKey(t *testing.T) {
	setup{memory: 1}.run(t, func(n *node) { // the node has 16 MiB of buffers
		piece := random(530_000)
		for range 20 {
			body, _ := n.create(8 * mib).begin(0)
			defer body.Close()
			go func() { _, _ = body.Write(piece) }()
		}
		synctest.Wait()

		n.as("write:files:s", func() {
			began := time.Now()
			n.put("", random(8*mib))
			if took := time.Since(began); took >= time.Second {
				n.t.Errorf("the upload with a key took %v, want no wait for the parts of public uploads", took)
			}
		})
	})
}
