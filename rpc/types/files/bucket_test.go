package files

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// bucketFault handles a request to the bucket in place of s3.
type bucketFault = func(w http.ResponseWriter, r *http.Request, s3 http.Handler)

// injectFault applies a fault to the next count requests with the given method.
func (n *node) injectFault(method string, count int32, fault bucketFault) {
	var seen atomic.Int32
	proxy := func(w http.ResponseWriter, r *http.Request, s3 http.Handler) {
		if r.Method == method && seen.Add(1) <= count {
			fault(w, r, s3)
			return
		}
		s3.ServeHTTP(w, r)
	}
	n.bucketProxy.Store(&proxy)
}

func flipRequestBit(w http.ResponseWriter, r *http.Request, s3 http.Handler) {
	body, _ := io.ReadAll(r.Body)
	body[len(body)/2] ^= 1
	r.Body = io.NopCloser(bytes.NewReader(body))
	s3.ServeHTTP(w, r)
}

// withResponseBody returns a fault that sends the bucket's headers, and leaves the body to send.
func withResponseBody(send func(w http.ResponseWriter, r *http.Request, body []byte)) bucketFault {
	return func(w http.ResponseWriter, r *http.Request, s3 http.Handler) {
		recorded := httptest.NewRecorder()
		s3.ServeHTTP(recorded, r)
		for name, values := range recorded.Header() {
			w.Header()[name] = values
		}

		w.WriteHeader(recorded.Code)
		send(w, r, recorded.Body.Bytes())
	}
}

func (n *node) expectHealthIssues(want ...string) {
	n.t.Helper()
	var got []string
	for _, issue := range n.service.HealthIssues() {
		got = append(got, issue.Kind)
	}

	if !slices.Equal(got, want) {
		n.t.Errorf("got the health issues %q, want %q", got, want)
	}
}

// expectDamaged checks the ids on all pages of ListDamagedFiles.
func (n *node) expectDamaged(query string, want ...string) {
	n.t.Helper()
	var got []string
	for token := ""; ; {
		var page struct {
			Files []struct {
				ID string `json:"file_id"`
			} `json:"files"`
			Next string `json:"next_page_token"`
		}
		resp := n.do("GET", "/spaces/s/damaged-files?page_token="+token+query, nil).wantStatus(http.StatusOK)
		n.must(json.Unmarshal(resp.Body.Bytes(), &page))

		for _, f := range page.Files {
			got = append(got, f.ID)
		}
		if token = page.Next; token == "" {
			break
		}
	}

	if !slices.Equal(slices.Sorted(slices.Values(got)), slices.Sorted(slices.Values(want))) {
		n.t.Errorf("got the damaged files %q, want %q", got, want)
	}
}

// keyOf returns the key of the object with the given size.
func (n *node) keyOf(size int) string {
	n.t.Helper()
	for _, object := range n.objects() {
		if object.Size == int64(size) {
			return object.Key
		}
	}
	n.t.Fatalf("no object has %d bytes", size)
	return ""
}

func (n *node) deleteObject(key string) {
	_, err := n.bucket.DeleteObject(bucketName, key)
	n.must(err)
}

func (n *node) putObject(key string, data []byte) {
	metadata := map[string]string{"Last-Modified": time.Now().UTC().Format(http.TimeFormat)} // the S3 client requires it
	_, err := n.bucket.PutObject(bucketName, key, metadata, bytes.NewReader(data), int64(len(data)), nil)
	n.must(err)
}

func TestObjectCorruptedInTransitIsSentAgainOrFailsTheUpload(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		data := random(50_000)
		n.injectFault("PUT", 2, flipRequestBit)
		n.expectFile(n.put("", data), data)

		n.injectFault("PUT", 100, flipRequestBit)
		n.do("POST", "/spaces/s/files", bytes.NewReader(data)).wantStatus(http.StatusServiceUnavailable)
		n.usage().wantFields("files", "1")
	})
}

func TestDownloadSurvivesFaultyResponsesOfBucket(t *testing.T) {
	faults := map[string]func(w http.ResponseWriter, r *http.Request, body []byte){
		"broken off": func(w http.ResponseWriter, _ *http.Request, body []byte) {
			_, _ = w.Write(body[:len(body)/2])
		},
		"stalled": func(w http.ResponseWriter, r *http.Request, body []byte) {
			_, _ = w.Write(body[:len(body)/2])
			<-r.Context().Done()
		},
		"corrupted": func(w http.ResponseWriter, _ *http.Request, body []byte) {
			body[0] ^= 1
			_, _ = w.Write(body)
		},
	}

	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			setup{inBucket: true}.run(t, func(n *node) {
				data := random(300_000)
				id := n.put("", data)

				n.injectFault("GET", 2, withResponseBody(fault))
				n.expectFile(id, data)
				n.expectHealthIssues()
			})
		})
	}
}

func TestStorageClassThatBucketRejectsIsAnErrorOfTheSpace(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		n.putSpace(`"storage_class": "COLD"`)
		if len(n.objects()) != 0 {
			n.t.Error("the probe has left an object in the bucket")
		}

		n.injectFault("PUT", 100, func(w http.ResponseWriter, r *http.Request, s3 http.Handler) {
			if r.Header.Get("X-Amz-Storage-Class") == "" {
				s3.ServeHTTP(w, r)
				return
			}
			w.WriteHeader(http.StatusBadRequest)
			_, _ = io.WriteString(w, "<Error><Code>InvalidStorageClass</Code></Error>")
		})
		n.doJSON("PUT", "/spaces/s", `{"storage_class": "standard_ia"}`).wantStatus(http.StatusBadRequest)

		// The space still has the class that the bucket used to accept.
		n.do("POST", "/spaces/s/files", strings.NewReader("abc")).wantStatus(http.StatusBadRequest)
		n.expectHealthIssues()

		// An outage says nothing about the class.
		n.bucketFails.Store(true)
		n.putSpace(`"storage_class": "STANDARD_IA"`)
	})
}

func TestMissingObjectRaisesHealthIssueUntilRestoredOrUnread(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		data := random(10)
		id := n.put("", data)
		intact := n.put("", random(20))
		key := n.keyOf(len(data))

		n.deleteObject(key)
		n.content(id).wantStatus(http.StatusInternalServerError)
		n.content(intact).wantStatus(http.StatusOK)
		n.expectHealthIssues("objects_damaged")

		n.putObject(key, data)
		n.expectFile(id, data)
		n.expectHealthIssues()

		n.deleteObject(key)
		n.content(id).wantStatus(http.StatusInternalServerError)
		n.advance(time.Hour)
		n.expectHealthIssues()
	})
}

func TestListDamagedFilesFindsMissingAndCorruptContent(t *testing.T) {
	setup{inBucket: true}.run(t, func(n *node) {
		missing := n.put("", random(1000))
		parent := n.put("", random(1001))
		n.do("PUT", "/files/"+parent+"/derived/a", bytes.NewReader(random(1002))).wantStatus(http.StatusOK)
		corrupt := n.put("", random(mib))

		// This file has more parts than one page can check. They have 10 to 79 bytes.
		const parts = 70
		u := n.create(parts * (10 + 79) / 2)
		for size, offset := 10, 0; size < 10+parts; size++ {
			u.patch(offset, random(size)).wantStatus(http.StatusNoContent)
			offset += size
		}
		n.create(5000) // unfinished
		n.expectDamaged("&full=true")

		n.deleteObject(n.keyOf(1000))
		n.deleteObject(n.keyOf(1002))
		n.deleteObject(n.keyOf(79))
		flipped := random(mib)
		flipped[600_000] ^= 1
		n.putObject(n.keyOf(mib), flipped)
		n.expectDamaged("", missing, parent, u.id)

		// A file that is damaged on two pages is listed once.
		n.deleteObject(n.keyOf(10))
		n.expectDamaged("&full=true", missing, parent, u.id, corrupt)

		// An outage must not make intact files look damaged.
		n.bucketFails.Store(true)
		n.do("GET", "/spaces/s/damaged-files", nil).wantStatus(http.StatusServiceUnavailable)
	})
}
