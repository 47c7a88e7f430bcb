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

func TestUploadRoundTripsFilesOfAnySize(t *testing.T) {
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

func TestConcurrentPatchAtSameOffsetReturnsConflict(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(12 * mib)
		u := n.create(len(data))
		body, first := u.startPatch(0)
		_, _ = body.Write(bytes.Repeat([]byte("x"), mib))
		u.patch(0, data).wantStatus(http.StatusNoContent)
		_ = body.Close()
		(<-first).wantStatus(http.StatusConflict)
		u.expectOffset(12_582_912)
		n.expectFile(u.id, data)
		n.do("DELETE", "/files/"+u.id, nil).wantStatus(http.StatusOK)
		n.expectNoBlobs()
	})
}

func TestUploadKeepsBytesReceivedBeforeDisconnect(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(10_000_000)
		u := n.create(len(data))
		u.stream(0, io.MultiReader(bytes.NewReader(data[:5_000_000]), iotest.ErrReader(io.ErrUnexpectedEOF)))
		u.expectOffset(5_000_000)
		n.content(u.id).wantStatus(http.StatusConflict)
		u.patch(5_000_000, data[5_000_000:]).wantStatus(http.StatusNoContent, "Upload-Offset", "10000000")
		n.expectFile(u.id, data)
	})
}

func TestStalledUploadIsFlushedAfterFiveSeconds(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.create(100)
		body, responded := u.startPatch(0)
		_, _ = body.Write(random(40))
		n.advance(4 * time.Second)
		n.file(u.id).wantFields("offset", "0")
		n.advance(time.Second)
		n.file(u.id).wantFields("offset", "40")
		_, _ = body.Write(random(60))
		_ = body.Close()
		(<-responded).wantStatus(http.StatusNoContent)
		n.expectFile(u.id, slices.Concat(random(40), random(60)))
	})
}

func TestDigestMismatchRejectsFilePermanently(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(1000)
		u := n.create(len(data), metadata("sha256", digest(nil))...)
		u.patch(0, data[:500]).wantStatus(http.StatusNoContent)
		u.patch(500, data[500:]).wantStatus(http.StatusUnprocessableEntity)
		u.head().wantStatus(http.StatusGone)
		u.patch(1000, nil).wantStatus(http.StatusGone)
		n.file(u.id).wantFields("state", "refused")
		n.content(u.id).wantStatus(http.StatusForbidden)
		n.do("POST", "/spaces/s/files?sha256="+digest(nil), bytes.NewReader(data)).wantStatus(http.StatusUnprocessableEntity)
		n.tryCreate(append(metadata("sha256", digest(data)), "Upload-Length", "0")...).wantStatus(http.StatusUnprocessableEntity)
		n.tryCreate("Upload-Metadata", "sha256 not-base64", "Upload-Length", "1").wantStatus(http.StatusBadRequest)
		n.usage().wantFields("used_bytes", "0", "uploading", "0")
		n.expectNoBlobs()
	})
}

func TestContentTypeIsDetectedAcrossTinyParts(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"types": ["text/plain", "image/*"]`)
		page := []byte("<html><script>alert(1)</script></html>")
		u := n.create(len(page))
		for i := range len(page) - 1 {
			u.patch(i, page[i:i+1]).wantStatus(http.StatusNoContent)
		}

		u.patch(len(page)-1, page[len(page)-1:]).wantStatus(http.StatusUnprocessableEntity)
		n.join(n.partial(page[:2]), n.partial(page[2:])).wantStatus(http.StatusUnprocessableEntity)
		n.file(n.put("", []byte(pngHeader))).wantFields("content_type", "image/png")
		n.doJSON("PUT", "/spaces/s", `{"types": ["image/jpg"]}`).wantStatus(http.StatusBadRequest)
	})
}

// partial uploads data as a tus partial upload.
func (n *node) partial(data []byte) upload {
	u := n.create(len(data), "Upload-Concat", "partial")
	u.patch(0, data).wantStatus(http.StatusNoContent)
	return u
}

// join requests the concatenation of partial uploads.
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

		n.join(parts[1], parts[1]).wantStatus(http.StatusBadRequest)
		n.join(parts[1], n.create(1)).wantStatus(http.StatusBadRequest)

		before := n.blobRows()
		joined := n.join(parts...).upload()
		if again := n.join(parts...).upload(); again.id != joined.id || n.blobRows() != before {
			n.t.Errorf("got the files %s and %s, and %d blob rows (%d before); want one file and no new rows", joined.id, again.id, n.blobRows(), before)
		}

		joined.expectOffset(len(whole))
		n.file(joined.id).wantFields("state", "ready", "sha256", "", "steps.0.name", "digest")
		n.content(joined.id).wantStatus(http.StatusOK).wantBody(whole)
		n.do("GET", "/files/"+joined.id+"/content", nil, "Range", "bytes=69999-210000").wantStatus(http.StatusPartialContent).wantBody(whole[69_999:210_001])
		n.usage().wantFields("files", "1", "bytes", fmt.Sprint(len(whole)), "used_bytes", fmt.Sprint(len(whole)+1), "uploading", "1")
		n.do("DELETE", "/files/"+joined.id, nil).wantStatus(http.StatusOK)
		n.join(parts...).wantStatus(http.StatusNotFound) // a late attempt does not bring the file back
		n.advance(3 * time.Minute)
		n.join(parts...).wantStatus(http.StatusConflict) // nor does it once the tombstone has expired
		n.expectNoBlobs()
	})
}

func TestJoinedFileIsNotServedUntilDigestIsVerified(t *testing.T) {
	withNode(t, func(n *node) {
		for reported, state := range map[string]string{digest([]byte("ab")): "ready", digest(nil): "refused"} {
			header := append(metadata("sha256", digest([]byte("ab"))), "Upload-Concat", "final;"+n.partial([]byte("a")).url+" "+n.partial([]byte("b")).url)
			joined := n.tryCreate(header...).upload()
			n.content(joined.id).wantStatus(http.StatusForbidden, "Retry-After", "2")
			n.doJSON("POST", "/files/"+joined.id+"/steps/digest", `{"state": "done", "sha256": %q}`, reported).wantFields("state", state)
			n.tryCreate(header...).wantStatus(map[string]int{"ready": http.StatusCreated, "refused": http.StatusUnprocessableEntity}[state])
			n.tryCreate(header[2:]...).wantStatus(http.StatusConflict)
		}
	})
}

func TestDeclaringDeferredLengthFinishesUpload(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"max_bytes": 10`)
		u := n.tryCreate("Upload-Defer-Length", "1").upload()
		u.patch(0, []byte("hello")).wantStatus(http.StatusNoContent)
		u.head().wantStatus(http.StatusOK, "Upload-Defer-Length", "1")
		u.patch(5, []byte(" there")).wantStatus(http.StatusRequestEntityTooLarge)
		u.patch(5, nil, "Upload-Length", "11").wantStatus(http.StatusRequestEntityTooLarge)
		u.patch(5, nil, "Upload-Length", "5").wantStatus(http.StatusNoContent)
		n.expectFile(u.id, []byte("hello"))
	})
}

func TestUploadResumesWithIETFDraftProtocol(t *testing.T) {
	withNode(t, func(n *node) {
		const version = "Upload-Draft-Interop-Version"
		created := n.do("POST", "/spaces/s/uploads", strings.NewReader("hel"), version, "6", "Upload-Complete", "?0")
		u := upload{n, created.Header().Get("Location"), created.Header().Get("Holdfast-File-Id")}
		n.doPublic("HEAD", u.url, nil, version, "6").wantStatus(http.StatusNoContent, "Upload-Offset", "3", "Upload-Complete", "?0")
		n.doPublic("PATCH", u.url, strings.NewReader("lo"), version, "6", "Upload-Offset", "3", "Upload-Complete", "?1", "Content-Type", "application/partial-upload")
		n.expectFile(u.id, []byte("hello"))
		n.do("POST", "/spaces/s/uploads", nil, append(metadata("sha256", digest([]byte("x"))), version, "6", "Upload-Complete", "?1")...).wantStatus(http.StatusUnprocessableEntity)
	})
}

func TestPartialUploadsCanBeFoundAndDeletedButNotRead(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.partial([]byte("hello"))
		n.do("GET", "/spaces/s/files", nil).wantFields("files.count", "1", "files.0.file_id", u.id, "files.0.state", "uploading")
		n.withGrant("admin:files", func() { n.content(u.id).wantStatus(http.StatusConflict) })
		n.doJSON("PATCH", "/files/"+u.id, `{"retain_until": "2100-01-01T00:00:00Z"}`).wantStatus(http.StatusConflict)
		n.do("DELETE", "/files/"+u.id, nil).wantStatus(http.StatusOK)
		n.usage().wantFields("used_bytes", "0")
	})
}

func TestQuotaCountsDeclaredLengths(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"quota_bytes": 1000, "max_bytes": 600`)
		n.tryCreate("Upload-Length", "601").wantStatus(http.StatusRequestEntityTooLarge)

		var creating sync.WaitGroup
		responses := make([]response, 20)
		for i := range responses {
			creating.Go(func() { responses[i] = n.tryCreate("Upload-Length", "300") })
		}
		creating.Wait()

		created := slices.DeleteFunc(responses, func(resp response) bool { return resp.Code == http.StatusRequestEntityTooLarge })
		if len(created) != 3 {
			n.t.Fatalf("%d uploads of 300 bytes were created, want 3", len(created))
		}

		deferred := n.tryCreate("Upload-Defer-Length", "1").upload()
		deferred.patch(0, random(101)).wantStatus(http.StatusRequestEntityTooLarge)
		n.doPublic("DELETE", created[0].upload().url, nil, "Tus-Resumable", "1.0.0").wantStatus(http.StatusNoContent)
		n.advance(time.Second)
		deferred.patch(0, random(101)).wantStatus(http.StatusNoContent)
		n.usage().wantFields("used_bytes", "701", "uploading", "3", "files", "0")
	})
}

func TestRetryWithIdempotencyKeyReturnsSameFile(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"quota_bytes": 1010`)
		data := random(1000)
		post := func(body io.Reader) response { return n.do("POST", "/spaces/s/files", body, "Idempotency-Key", "k") }
		post(io.MultiReader(bytes.NewReader(data[:400]), iotest.ErrReader(io.ErrUnexpectedEOF))).wantStatus(http.StatusServiceUnavailable)
		post(bytes.NewReader(random(999))).wantStatus(http.StatusConflict)
		id := post(bytes.NewReader(data)).field("file_id")
		post(bytes.NewReader(data)).wantFields("file_id", id)
		post(bytes.NewReader(slices.Concat(data[:999], []byte("?")))).wantStatus(http.StatusConflict)
		n.expectFile(id, data)

		n.do("POST", "/spaces/s/files?name=other", bytes.NewReader(data), "Idempotency-Key", "k").wantStatus(http.StatusConflict)
		n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusOK)
		n.advance(time.Second)
		post(bytes.NewReader(data)).wantFields("file_id", id)
		post(bytes.NewReader(slices.Concat([]byte{^data[0]}, data[1:]))).wantStatus(http.StatusConflict)

		first := n.create(10, "Idempotency-Key", "t")
		second := n.create(10, "Idempotency-Key", "t")
		if first.url != second.url {
			n.t.Errorf("got the uploads %s and %s, want one", first.url, second.url)
		}
		n.usage().wantFields("files", "0", "uploading", "1")
	})
}

func TestKeyFindsItsFileAfterTheRecordHasExpired(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace("")
		post := func() response {
			return n.do("POST", "/spaces/s/files", strings.NewReader("x"), "Idempotency-Key", "k", "Idempotency-TTL", "60")
		}

		id := post().field("file_id")
		n.advance(time.Hour)
		post().wantFields("file_id", id)

		n.advance(time.Hour)
		n.do("DELETE", "/files/"+id, nil).wantStatus(http.StatusOK)
		post().wantStatus(http.StatusNotFound)

		n.advance(time.Hour)
		if again := post().field("file_id"); again == id {
			t.Error("reusing the expired key of a deleted file returned the old file id, want a new one")
		}
	})
}

func TestDelayedCreateDoesNotResurrectDeletedFile(t *testing.T) {
	// A request can be delayed before any of its steps, and for longer than the tombstone lasts.
	for step := 1; step <= 4; step++ {
		withNode(t, func(n *node) {
			n.putSpace("")
			n.advance(time.Second) // let the leader finish, so that BeforeStep does not count its calls
			create := func() response { return n.tryCreate("Upload-Length", "0", "Idempotency-Key", "k") }

			fired := n.BeforeStep(step, func(uint32) { // the client retries the request, and then deletes the file
				n.do("DELETE", "/files/"+create().upload().id, nil).wantStatus(http.StatusOK)
			})
			create()
			if !fired() {
				t.Errorf("the request has no step %d", step)
			}
			n.usage().wantFields("files", "0", "uploading", "0")

			n.advance(time.Hour)
			create().wantStatus(http.StatusNotFound)
			n.usage().wantFields("files", "0", "uploading", "0")
		})
	}
}

func TestParallelUploadWithOneKeyCreatesOneFile(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace("")
		data := random(200)
		uploadInParallel := func() (id string) {
			concat := "final;"
			for half := range slices.Chunk(data, 100) {
				part := n.create(len(half), "Upload-Concat", "partial", "Idempotency-Key", "k")
				part.patch(0, half, "Idempotency-Key", "k").wantStatus(http.StatusNoContent)
				concat += " " + part.url
			}
			return n.tryCreate("Upload-Concat", concat, "Idempotency-Key", "k").upload().id
		}

		id := uploadInParallel()
		if again := uploadInParallel(); again != id {
			t.Errorf("the repeated upload created the file %s, want %s", again, id)
		}
		n.content(id).wantStatus(http.StatusOK).wantBody(data)
		n.usage().wantFields("files", "1")
	})
}

func TestJoinOfOtherPartsWithUsedKeyIsConflict(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace("")
		join := func(first, second string) response {
			concat := "final;" + n.partial([]byte(first)).url + " " + n.partial([]byte(second)).url
			return n.tryCreate("Upload-Concat", concat, "Idempotency-Key", "k", "Idempotency-TTL", "60")
		}

		id := join("AAAA", "AAAA").upload().id
		for range 2 { // with the key's record, and after it has expired
			join("AAAA", "BBBB").wantStatus(http.StatusConflict)
			join("AAAA", "AAAA").wantStatus(http.StatusCreated, "Holdfast-File-Id", id)
			n.advance(time.Hour)
		}
		n.content(id).wantStatus(http.StatusOK).wantBody([]byte("AAAAAAAA"))
	})
}

func TestRepeatedTerminationWithKeySucceeds(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace("")
		u := n.create(10)
		for range 2 {
			n.doPublic("DELETE", u.url, nil, "Tus-Resumable", "1.0.0", "Idempotency-Key", "k").wantStatus(http.StatusNoContent)
		}
		n.file(u.id).wantStatus(http.StatusNotFound)
		n.doPublic("DELETE", u.url, nil, "Tus-Resumable", "1.0.0").wantStatus(http.StatusNotFound)
	})
}

func TestRepeatedCreationWithBodyStoresEachByteOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace("")
		data := random(1000)
		create := func(body io.Reader) response {
			return n.do("POST", "/spaces/s/uploads", body, "Tus-Resumable", "1.0.0", "Upload-Length", "1000",
				"Content-Type", "application/offset+octet-stream", "Idempotency-Key", "k")
		}

		create(io.MultiReader(bytes.NewReader(data[:400]), iotest.ErrReader(io.ErrUnexpectedEOF))).wantStatus(http.StatusServiceUnavailable)
		create(bytes.NewReader(slices.Concat([]byte{^data[0]}, data[1:600]))).wantStatus(http.StatusForbidden)
		create(bytes.NewReader(data[:600])).wantStatus(http.StatusCreated, "Upload-Offset", "600")
		create(bytes.NewReader(slices.Concat([]byte{^data[0]}, data[1:100]))).wantStatus(http.StatusForbidden)
		create(bytes.NewReader(data[:100])).wantStatus(http.StatusCreated, "Upload-Offset", "600")
		create(bytes.NewReader(data)).wantStatus(http.StatusCreated, "Upload-Offset", "1000")

		n.expectFile(create(bytes.NewReader(data)).upload().id, data)
		n.usage().wantFields("files", "1", "uploading", "0")
	})
}

func TestUploadSurvivesLostShardRequestsAndResponses(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(300_000)
		for step := 1; step <= 5; step++ {
			for _, fault := range []servetest.Fault{servetest.Lost, servetest.ResponseLost} {
				u := n.create(len(data))
				n.BeforeStep(step, func(shard uint32) { n.Shard(shard).FailNext(fault) })
				u.patch(0, data)

				// A query does not consume the injected fault, so clear it before it hits a later request.
				n.BeforeStep(0, nil)
				for _, shard := range n.Shards {
					shard.FailNext(servetest.None)
				}

				if u.head().Header().Get("Upload-Offset") == "0" {
					u.patch(0, data).wantStatus(http.StatusNoContent)
				}

				n.expectFile(u.id, data)
				n.do("DELETE", "/files/"+u.id, nil).wantStatus(http.StatusOK)
			}
		}

		n.expectNoBlobs()
	})
}

func TestPublicUploadsWaitWhenBufferPoolIsFull(t *testing.T) {
	setup{memory: 1}.run(t, func(n *node) { // public uploads have one buffer of 8 MiB
		body, _ := n.create(9 * mib).startPatch(0)
		defer body.Close()
		_, _ = body.Write(random(5 * mib))
		synctest.Wait()

		begin := time.Now()
		n.create(100).patch(0, random(100)).wantStatus(http.StatusNoContent)
		if time.Since(begin) > 0 {
			n.t.Errorf("a small upload took %v, want no wait", time.Since(begin))
		}
		n.create(mib).patch(0, random(mib)).wantStatus(http.StatusNoContent)
		if waited := time.Since(begin); waited != 5*time.Second {
			n.t.Errorf("a large upload took %v, want 5s, after which the other upload flushes its buffer", waited)
		}
	})
}

func TestPublicUploadsDoNotStarveUploadsWithAPIKey(t *testing.T) {
	setup{memory: 1}.run(t, func(n *node) { // the node has 16 MiB of buffers
		piece := random(530_000)
		for range 20 {
			body, _ := n.create(8 * mib).startPatch(0)
			defer body.Close()
			go func() { _, _ = body.Write(piece) }()
		}
		synctest.Wait()

		n.withGrant("write:files:s", func() {
			began := time.Now()
			n.put("", random(8*mib))
			if took := time.Since(began); took >= time.Second {
				n.t.Errorf("the upload with a key took %v, want no wait for the parts of public uploads", took)
			}
		})
	})
}
