package files

import (
	"bytes"
	"crypto/md5"
	"crypto/sha1"
	"crypto/sha256"
	"encoding/base64"
	"io"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"testing/synctest"
	"time"
)

func TestOffsetOfHeadStaysValidWhileEarlierRequestIsOpen(t *testing.T) {
	inBothStores(t, func(n *node) {
		data := random(1000)
		u := n.create(len(data))
		body, stale := u.startPatch(0)
		_, _ = body.Write(data[:300])
		synctest.Wait()
		u.expectOffset(300)

		_, _ = body.Write(data[300:600])
		_ = body.Close()
		(<-stale).wantStatus(http.StatusConflict)

		u.patch(300, data[300:]).wantStatus(http.StatusNoContent)
		n.expectFile(u.id, data)
	})
}

func TestOnlyPatchAtCurrentOffsetTakesOver(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(1000)
		u := n.create(len(data))
		staleBody, stale := u.startPatch(0)
		_, _ = staleBody.Write(data[:300])
		body, current := u.startPatch(0)
		_, _ = body.Write(data[:100])

		_ = staleBody.Close()
		(<-stale).wantStatus(http.StatusConflict)
		u.patch(7, data[7:]).wantStatus(http.StatusConflict)

		_, _ = body.Write(data[100:])
		_ = body.Close()
		(<-current).wantStatus(http.StatusNoContent)
		n.expectFile(u.id, data)
	})
}

func (u upload) terminate() response {
	return u.n.doPublic("DELETE", u.url, nil, "Tus-Resumable", "1.0.0")
}

func TestTerminationKeepsCompleteFile(t *testing.T) {
	withNode(t, func(n *node) {
		parts := []upload{n.partial([]byte("a")), n.partial([]byte("b"))}
		joined := n.join(parts...).upload()
		for _, u := range append(parts, joined) {
			u.terminate().wantStatus(http.StatusNoContent)
		}
		n.advance(time.Hour)
		n.content(joined.id).wantStatus(http.StatusOK).wantBody([]byte("ab"))

		// The last byte arrives after the termination has read the row.
		u := n.create(1)
		n.advance(time.Second)
		n.BeforeStep(2, func(uint32) { u.patch(0, []byte("x")).wantStatus(http.StatusNoContent) })
		u.terminate().wantStatus(http.StatusNoContent)
		n.expectFile(u.id, []byte("x"))
	})
}

func TestPartialUploadThatCannotBeJoinedIsGone(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"types": ["text/plain"], "max_bytes": 10`)
		for half, status := range map[string]int{"\x01\x00": http.StatusUnprocessableEntity, "too long": http.StatusRequestEntityTooLarge} {
			parts := []upload{n.partial([]byte(half)), n.partial([]byte(half))}
			n.join(parts...).wantStatus(status)
			parts[0].head().wantStatus(http.StatusNotFound)
		}
		n.usage().wantFields("used_bytes", "0")
	})
}

func TestJoinedPartialUploadLastsAsLongAsItsFile(t *testing.T) {
	withNode(t, func(n *node) {
		parts := []upload{n.partial([]byte("a")), n.partial([]byte("b"))}
		joined := n.join(parts...).upload()

		// A client that has missed the response checks its parts, and joins them again.
		parts[0].expectOffset(1)
		parts[1].expectOffset(1)
		if again := n.join(parts...).upload(); again.id != joined.id {
			n.t.Errorf("got the files %s and %s, want one", joined.id, again.id)
		}

		n.do("DELETE", "/files/"+joined.id, nil).wantStatus(http.StatusOK)
		parts[0].head().wantStatus(http.StatusNotFound)
	})
}

func TestJoiningUsedPartsIntoAnotherFileMakesTheClientStartAgain(t *testing.T) {
	withNode(t, func(n *node) {
		for _, header := range [][]string{{"Upload-Metadata", "filename Yi50eHQ="}, {"Idempotency-Key", "second"}} {
			parts := []upload{n.partial([]byte("a")), n.partial([]byte("b"))}
			first := n.join(parts...).upload()

			header = append(header, "Upload-Concat", "final;"+parts[0].url+" "+parts[1].url)
			n.tryCreate(header...).wantStatus(http.StatusConflict)
			parts[0].head().wantStatus(http.StatusNotFound)
			parts[1].head().wantStatus(http.StatusNotFound)
			n.content(first.id).wantStatus(http.StatusOK).wantBody([]byte("ab"))
		}
	})
}

func TestRetryMayRepeatDeferredLength(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.tryCreate("Upload-Defer-Length", "1").upload()
		u.stream(0, io.MultiReader(strings.NewReader("abc"), iotest.ErrReader(io.ErrUnexpectedEOF)), "Upload-Length", "6")
		u.patch(3, []byte("def"), "Upload-Length", "7").wantStatus(http.StatusBadRequest)
		u.patch(3, []byte("def"), "Upload-Length", "6").wantStatus(http.StatusNoContent)
		n.expectFile(u.id, []byte("abcdef"))
	})
}

func TestUploadURLRejectsTicketOfAnotherUser(t *testing.T) {
	withNode(t, func(n *node) {
		ticket := func(user string) string {
			return "Bearer " + n.doJSON("POST", "/spaces/s/tickets", `{"user_id": %q}`, user).field("ticket")
		}

		ann := ticket("ann")
		u := n.create(2, "Authorization", ann)
		n.doPublic("HEAD", u.url, nil, "Tus-Resumable", "1.0.0", "Authorization", ticket("bob")).wantStatus(http.StatusForbidden)
		u.patch(0, []byte("a"), "Authorization", ticket("bob")).wantStatus(http.StatusForbidden)
		u.patch(0, []byte("a"), "Authorization", ann).wantStatus(http.StatusNoContent)

		n.advance(20 * time.Hour) // the ticket has expired
		u.patch(1, []byte("b"), "Authorization", ann).wantStatus(http.StatusNoContent)
	})
}

func TestBodyIsStoredOnlyIfItMatchesItsChecksum(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(9 * mib) // two parts
		sum := sha1.Sum(data)
		header := []string{"Upload-Checksum", "sha1 " + base64.StdEncoding.EncodeToString(sum[:])}
		u := n.create(len(data), metadata("sha256", digest(data))...)

		u.patch(0, slices.Concat([]byte{^data[0]}, data[1:]), header...).wantStatus(460)
		u.stream(0, io.MultiReader(bytes.NewReader(data[:100]), iotest.ErrReader(io.ErrUnexpectedEOF)), header...).wantStatus(http.StatusServiceUnavailable)
		u.patch(0, data, "Upload-Checksum", "unknown AAAA").wantStatus(http.StatusBadRequest)
		u.expectOffset(0)

		u.patch(0, data, header...).wantStatus(http.StatusNoContent)
		n.expectFile(u.id, data)
	})
}

// slowReader returns one byte per interval.
type slowReader struct {
	io.Reader
	interval time.Duration
}

func (r slowReader) Read(p []byte) (int, error) {
	time.Sleep(r.interval)
	return r.Reader.Read(p[:1])
}

func contentMD5(data []byte) []string {
	sum := md5.Sum(data)
	return []string{"Content-MD5", base64.StdEncoding.EncodeToString(sum[:])}
}

func TestUploadDoesNotExpireWhileBodyWithChecksumArrives(t *testing.T) {
	withNode(t, func(n *node) {
		data := random(40)
		body := slowReader{bytes.NewReader(data), 20 * time.Second}
		id := n.do("POST", "/spaces/s/files", body, contentMD5(data)...).wantStatus(http.StatusOK).field("file_id")
		n.expectFile(id, data)
	})
}

func TestEmptyBodyWithWrongChecksumCreatesNoFile(t *testing.T) {
	withNode(t, func(n *node) {
		header := append(contentMD5([]byte("hello")), "Idempotency-Key", "k")
		n.do("POST", "/spaces/s/files", strings.NewReader(""), header...).wantStatus(http.StatusBadRequest)
		n.do("POST", "/spaces/s/files", strings.NewReader("hello"), header...).wantStatus(http.StatusOK)
		n.usage().wantFields("files", "1")
	})
}

func TestHexChecksumCoversChunkUnlessItIsTheDigestOfTheFile(t *testing.T) {
	withNode(t, func(n *node) {
		encoded := base64.StdEncoding.EncodeToString([]byte(digest([]byte("a"))))
		u := n.create(2)
		u.patch(0, []byte("x"), "Content-Digest", "sha-256=:"+encoded+":").wantStatus(http.StatusBadRequest)
		u.patch(0, []byte("x"), "Upload-Checksum", "sha256 "+encoded).wantStatus(460)
		u.patch(0, []byte("a"), "Upload-Checksum", "sha256 "+encoded).wantStatus(http.StatusNoContent)
	})
}

func TestUploadInOneRequestVerifiesChecksumHeaders(t *testing.T) {
	withNode(t, func(n *node) {
		md5Sum := md5.Sum([]byte("hello"))
		shaSum := sha256.Sum256([]byte("hello"))
		for name, value := range map[string]string{
			"Content-MD5":    base64.StdEncoding.EncodeToString(md5Sum[:]),
			"Content-Digest": "sha-256=:" + base64.StdEncoding.EncodeToString(shaSum[:]) + ":",
		} {
			n.do("POST", "/spaces/s/files", strings.NewReader("hello"), name, value, "Content-Encoding", "identity").wantStatus(http.StatusOK)
			n.do("POST", "/spaces/s/files", strings.NewReader("jello"), name, value).wantStatus(http.StatusBadRequest)
		}
		n.usage().wantFields("files", "2", "uploading", "0")
	})
}

func TestHexChecksumOfTusPHPCoversWholeFile(t *testing.T) {
	withNode(t, func(n *node) {
		header := []string{"Upload-Checksum", "sha256 " + base64.StdEncoding.EncodeToString([]byte(digest([]byte("ab"))))}
		for last, status := range map[string]int{"b": http.StatusNoContent, "x": http.StatusUnprocessableEntity} {
			u := n.create(2, header...)
			u.patch(0, []byte("a"), header...).wantStatus(http.StatusNoContent)
			u.patch(1, []byte(last), header...).wantStatus(status)
		}
	})
}

func TestHeadReturnsOnlyTheUploadersMetadata(t *testing.T) {
	withNode(t, func(n *node) {
		header := metadata("binary", "\xff\x00")
		u := n.create(0, header...)
		u.head().wantStatus(http.StatusOK, header...)
		n.file(u.id).wantFields("metadata.binary", "data:;base64,/wA=")

		n.doJSON("PATCH", "/files/"+u.id, `{"metadata": {"verdict": "fraud"}}`).wantStatus(http.StatusOK)
		u.head().wantStatus(http.StatusOK, "Upload-Metadata", "")
	})
}

func TestProtocolViolationsGetTheStatusThatTusDefines(t *testing.T) {
	withNode(t, func(n *node) {
		u := n.do("POST", "/spaces/s/uploads/", nil, "Tus-Resumable", "1.0.0", "Upload-Length", "1").upload()
		n.doPublic("HEAD", u.url, nil, "Tus-Resumable", "0.2.2").wantStatus(http.StatusPreconditionFailed, "Tus-Version", "1.0.0")
		n.doPublic("PATCH", u.url, nil, "Tus-Resumable", "1.0.0", "Upload-Offset", "0").wantStatus(http.StatusUnsupportedMediaType)
		u.patch(1, nil).wantStatus(http.StatusConflict, "Upload-Offset", "0")
		n.do("POST", "/spaces/s/uploads", strings.NewReader("x"), "Tus-Resumable", "1.0.0", "Upload-Length", "1").wantStatus(http.StatusUnsupportedMediaType)
		n.tryCreate("Upload-Concat", "final;"+n.partial([]byte("a")).url, "Upload-Length", "1").wantStatus(http.StatusBadRequest)
	})
}

func TestUploadURLBeginsWithPublicURLOrFirstProxy(t *testing.T) {
	for given, want := range map[string]string{"": "https://a", publicURL + "/media": publicURL + "/media"} {
		setup{givenURL: given}.run(t, func(n *node) {
			u := n.create(1, "X-Forwarded-Host", "a, b", "X-Forwarded-Proto", "https, http")
			if !strings.HasPrefix(u.url, want+"/api/v1/uploads/") {
				t.Errorf("with the public URL %q: got %s, want it to begin with %s", given, u.url, want)
			}
		})
	}
}
