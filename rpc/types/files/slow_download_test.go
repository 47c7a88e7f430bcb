package files

import (
	"bytes"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"testing"
	"testing/synctest"
)

// slowClient is a ResponseWriter whose writes block until resumed is closed.
type slowClient struct {
	*httptest.ResponseRecorder
	resumed <-chan struct{}
}

func (c slowClient) Write(p []byte) (int, error) {
	<-c.resumed
	return c.ResponseRecorder.Write(p)
}

// The blocks that the downloads read ahead exceed the cache's capacity, so most downloads must fetch their block again.
func TestSlowDownloadsFinishWithoutBlockingOtherRequests(t *testing.T) {
	setup{memory: 128 * mib}.run(t, func(n *node) {
		n.putSpace(`"public": true`)
		data := random(mib + 1000)
		id := n.put("", data)

		const count, start = 200, 900_000
		var downloads sync.WaitGroup
		resume := make(chan struct{})
		clients := make([]slowClient, count)
		for i := range clients {
			clients[i] = slowClient{httptest.NewRecorder(), resume}
			r := httptest.NewRequestWithContext(n.t.Context(), http.MethodGet, "/api/v1/files/"+id+"/content", nil)
			r.Header.Set("Range", fmt.Sprintf("bytes=%d-", start))
			downloads.Go(func() { n.Server.Routes.ServeHTTP(clients[i], r) })
		}
		synctest.Wait()
		n.do("GET", "/spaces/s/files", nil).wantStatus(http.StatusOK)
		n.content(id).wantBody(data)

		close(resume)
		downloads.Wait()
		for i, c := range clients {
			if c.Code != http.StatusPartialContent || !bytes.Equal(c.Body.Bytes(), data[start:]) {
				n.t.Fatalf("download %d got the status %d and %d bytes, want the end of the file", i, c.Code, c.Body.Len())
			}
		}
	})
}
