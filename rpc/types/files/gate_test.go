package files

import (
	"encoding/json"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

func (n *node) rerun(id, step string) response {
	return n.doJSON("POST", "/files/"+id+"/steps/"+step+"/rerun", "{}")
}

func (n *node) reportRun(id, step, state string, run int) response {
	return n.doJSON("POST", "/files/"+id+"/steps/"+step, `{"state": %q, "run": %d}`, state, run)
}

func TestRequiredStepHoldsBackEveryDownloadUntilItPasses(t *testing.T) {
	withNode(t, func(n *node) {
		n.doJSON("PUT", "/spaces/s", `{"required_steps": ["moderate"]}`).wantStatus(http.StatusBadRequest)
		n.putSpace(`"steps": ["moderate"], "required_steps": ["moderate"], "public": true`)
		id := n.put("", []byte("hello"))
		n.do("PUT", "/files/"+id+"/derived/a.txt", strings.NewReader("a")).wantStatus(http.StatusOK)
		share := n.doJSON("POST", "/files/"+id+"/shares", "{}").field("url")
		expectDownloads := func(status int) {
			n.t.Helper()
			for _, url := range []string{"/files/" + id + "/content", "/files/" + id + "/derived/a.txt", share} {
				n.doPublic("GET", url, nil).wantStatus(status)
			}
		}

		expectDownloads(http.StatusForbidden)
		n.report(id, "moderate", "failed").wantFields("state", "processing")
		expectDownloads(http.StatusForbidden)

		n.rerun(id, "moderate").wantFields("steps.0.run", "1")
		n.report(id, "moderate", "done").wantStatus(http.StatusConflict) // from the first run
		n.reportRun(id, "moderate", "done", 1).wantFields("state", "ready")
		expectDownloads(http.StatusOK)

		n.rerun(id, "moderate")
		expectDownloads(http.StatusOK)
		n.reportRun(id, "moderate", "rejected", 2).wantFields("state", "refused", "reason", "the step moderate has rejected it")
		expectDownloads(http.StatusForbidden)
	})
}

func TestFileIsCachedBrieflyWhileVerdictIsOutstanding(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan", "moderate"], "serve_unscanned": true, "public": true`)
		id := n.put("", []byte("hello"))
		n.report(id, "scan", "unscanned")
		n.report(id, "moderate", "done")
		n.content(id).wantStatus(http.StatusOK, "Cache-Control", "public, max-age=60")

		n.rerun(id, "scan")
		n.reportRun(id, "scan", "clean", 1)
		n.content(id).wantStatus(http.StatusOK, "Cache-Control", "public, max-age=31536000, immutable")

		n.rerun(id, "moderate")
		n.content(id).wantStatus(http.StatusOK, "Cache-Control", "public, max-age=60")
	})
}

func TestEachRejectionAndReleaseSendsAnEventWithItsOwnID(t *testing.T) {
	withNode(t, func(n *node) {
		var mu sync.Mutex
		var got []string
		ids := make(map[string]bool)
		n.serve("hook.example:80", http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			var event struct {
				Type string
				Data struct{ URLs []string }
			}

			err := json.NewDecoder(r.Body).Decode(&event)
			mu.Lock()
			defer mu.Unlock()
			got = append(got, fmt.Sprint(event.Type, " ", len(event.Data.URLs), err))
			ids[r.Header.Get("Webhook-Id")] = true
		}))

		n.putSpace(`"steps": ["scan"], "webhook_url": "http://hook.example:80"`)
		id := n.put("", []byte("hello"))
		for run, verdict := range []string{"infected", "unscanned", "clean", "infected"} {
			if run > 0 {
				n.rerun(id, "scan").wantStatus(http.StatusOK)
			}
			n.reportRun(id, "scan", verdict, run).wantStatus(http.StatusOK)
			n.advance(time.Second)
		}

		n.do("POST", "/spaces/s/files?sha256="+digest(nil), strings.NewReader("other")).wantStatus(http.StatusUnprocessableEntity)
		n.advance(time.Second)

		mu.Lock()
		defer mu.Unlock()
		want := []string{"file.refused 1 <nil>", "file.ready 1 <nil>", "file.refused 1 <nil>", "file.refused 1 <nil>"}
		if !slices.Equal(got, want) || len(ids) != len(want) {
			n.t.Errorf("got %q with %d ids, want %q", got, len(ids), want)
		}
	})
}

func TestLiftedRejectionResumesSkippedSteps(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan", "moderate"], "required_steps": ["moderate"]`)
		id := n.put("", []byte("hello"))
		n.report(id, "scan", "infected").wantFields("steps.1.state", "skipped")
		n.rerun(id, "moderate").wantStatus(http.StatusConflict)

		n.rerun(id, "scan").wantFields("state", "refused")
		n.reportRun(id, "scan", "clean", 1).wantFields("state", "processing", "reason", "", "steps.1.run", "1")
		n.content(id).wantStatus(http.StatusForbidden, "Retry-After", "2")
	})
}

func TestRerunOfSpaceAddsStepPageByPage(t *testing.T) {
	withNode(t, func(n *node) {
		ids := []string{n.put("", []byte("a")), n.put("", []byte("b")), n.put("", []byte("c"))}
		n.create(10)
		const path = "/spaces/s/steps/scan/rerun"
		n.doJSON("POST", path, "{}").wantStatus(http.StatusNotFound)

		n.putSpace(`"steps": ["scan"], "serve_unscanned": true`)
		token := n.doJSON("POST", path, `{"page_size": 2}`).wantFields("examined", "2").field("next_page_token")
		n.doJSON("POST", path, `{"page_token": %q}`, token).wantFields("examined", "2", "next_page_token", "")
		n.lease().wantFields("tasks.count", "3")
		n.content(ids[0]).wantStatus(http.StatusOK)

		n.reportRun(ids[0], "scan", "clean", 1)
		n.reportRun(ids[1], "scan", "unscanned", 1)
		n.doJSON("POST", path, `{"only_incomplete": true}`).wantFields("examined", "4", "started", "1")
		n.lease().wantFields("tasks.count", "1")
	})
}

func TestSpacesTakeTurnsInTheQueue(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["scan"]`)
		for range 5 {
			n.put("", []byte("backlog"))
		}
		n.advance(time.Second)

		n.doJSON("PUT", "/spaces/other", `{"steps": ["scan"]}`).wantStatus(http.StatusOK)
		n.do("POST", "/spaces/other/files", strings.NewReader("urgent")).wantStatus(http.StatusOK)
		n.advance(time.Second)

		n.doJSON("POST", "/lease", `{"queue": "files", "max": 2, "worker_id": "w"}`).wantFields("tasks.count", "2")
		n.do("GET", "/queues/files/tasks?state=ready&fairness_key=s", nil).wantFields("tasks.count", "4")
	})
}

func TestSkippedStepPassesOnlyIfThereWasNothingToCheck(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["video", "text", "moderate"], "required_steps": ["video", "text", "moderate"]`)
		id := n.put("", []byte("hello"))
		n.report(id, "moderate", "skipped")
		n.report(id, "text", "skipped").wantFields("state", "processing")
		n.content(id).wantStatus(http.StatusForbidden)

		n.rerun(id, "text")
		n.reportRun(id, "text", "done", 1).wantFields("state", "ready", "steps.0.state", "skipped")

		n.rerun(id, "moderate")
		n.reportRun(id, "moderate", "rejected", 1)
		n.rerun(id, "moderate")
		n.reportRun(id, "moderate", "skipped", 2).wantFields("state", "refused")
	})
}

func TestDownloadDoesNotRevealWhyFileWasRejected(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["moderate"], "public": true`)
		id := n.put("", []byte("hello"))
		n.doJSON("POST", "/files/"+id+"/steps/moderate", `{"state": "rejected", "reason": "reported by Bob"}`).wantStatus(http.StatusOK)
		if got := n.doPublic("GET", "/files/"+id+"/content", nil).wantStatus(http.StatusForbidden).Body.String(); strings.Contains(got, "Bob") {
			n.t.Errorf("got %s, want a response without the reason", got)
		}
	})
}

func TestRerunReplacesOnlyTheWordsOfItsStep(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["text", "label"]`)
		id := n.put("", []byte("hello"))
		n.doJSON("POST", "/files/"+id+"/steps/text", `{"state": "done", "words": ["hello", "pet"]}`)
		n.doJSON("POST", "/files/"+id+"/steps/label", `{"state": "done", "words": ["cat", "pet"]}`)
		n.rerun(id, "label")
		n.doJSON("POST", "/files/"+id+"/steps/label", `{"state": "done", "run": 1, "words": ["dog"]}`)
		n.rerun(id, "text")
		n.reportRun(id, "text", "skipped", 1)

		for word, count := range map[string]string{"hello": "1", "pet": "1", "dog": "1", "cat": "0"} {
			n.do("GET", "/spaces/s/files?word="+word, nil).wantFields("files.count", count)
		}
	})
}

func TestPutSpaceWarnsAboutCachedAndDerivedFiles(t *testing.T) {
	withNode(t, func(n *node) {
		n.putSpace(`"steps": ["image"], "public": true, "images": [{"name": "a.jpg", "width": 10}]`)
		n.doJSON("PUT", "/spaces/s", `{"required_steps": ["image"], "images": [{"name": "a.jpg", "width": 20}]}`).wantFields(
			"warnings.1", "caches may still serve the files that are now held back, and no event is sent for them: purge them",
			"warnings.2", "existing files keep their a.jpg, even after a rerun: to convert them again, give the size a new name",
		)
	})
}
