package holdfasttest_test

import (
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// api calls the REST API of a cluster. The tests use it instead of the SDK, so that no cache of the SDK is involved.
type api struct {
	*holdfasttest.Cluster
	t *testing.T
}

func start(t *testing.T, nodes int) api { return api{Cluster: holdfasttest.Start(t, nodes), t: t} }

// response is a response with its JSON body.
type response struct {
	t      *testing.T
	status int
	header http.Header
	text   string
}

// try sends a request such as "GET /path". body is a format string for args.
func (a api) try(request, body string, args ...any) response {
	a.t.Helper()
	method, path, _ := strings.Cut(request, " ")
	req, err := http.NewRequestWithContext(a.t.Context(), method, a.URL(0)+path, strings.NewReader(fmt.Sprintf(body, args...)))
	if err != nil {
		a.t.Fatal(err)
	}

	req.Close = true
	resp, err := http.DefaultTransport.RoundTrip(req)
	if err != nil {
		a.t.Fatal(err)
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		a.t.Fatal(err)
	}
	return response{t: a.t, status: resp.StatusCode, header: resp.Header, text: string(text)}
}

// call is like try for a request below /api/v1 that must succeed.
func (a api) call(request, body string, args ...any) response {
	a.t.Helper()
	r := a.try(strings.Replace(request, " ", " /api/v1", 1), body, args...)
	if r.status >= 300 {
		a.t.Fatalf("%s: status %d: %s", request, r.status, r.text)
	}
	return r
}

// in returns the cluster's time after d, as in JSON.
func (a api) in(d time.Duration) string { return a.Now().Add(d).UTC().Format(time.RFC3339Nano) }

// get returns the value at a path such as "tasks.0.task_id". The element "#" is the length of a list.
func (r response) get(path string) string {
	var v any
	_ = json.Unmarshal([]byte(r.text), &v) // v stays nil
	for name := range strings.SplitSeq(path, ".") {
		object, _ := v.(map[string]any)
		list, _ := v.([]any)
		v = object[name]

		if name == "#" {
			v = len(list)
		} else if i, err := strconv.Atoi(name); err == nil && i < len(list) {
			v = list[i]
		}
	}
	return fmt.Sprint(v)
}

func (r response) want(path, want string) response {
	r.t.Helper()
	if got := r.get(path); got != want {
		r.t.Fatalf("%s is %s, want %s, in %s", path, got, want, r.text)
	}
	return r
}

func (r response) wantStatus(want int) {
	r.t.Helper()
	if r.status != want {
		r.t.Fatalf("got status %d, want %d: %s", r.status, want, r.text)
	}
}
