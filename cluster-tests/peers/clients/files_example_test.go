package clients

import (
	"bytes"
	"fmt"
	"image"
	"image/jpeg"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/files"
)

func TestFilesExampleUsesSignedURLsAndKeepsUsersApart(t *testing.T) {
	example := npmInstall(t, "../../../examples/files")
	run(t, example, "npm", "run", "build")

	n := startSingleNode(t)
	base := "http://" + n.HTTP
	api := filesOf(t, nil, n)
	_, err := api.ConfigureSpace(t.Context(), "photos", files.SpaceConfig{}, nil)
	must(t, err)
	uploadWithThumbnail(t, api, base)

	var tickets []string
	for _, user := range []string{"ann", "bob"} {
		ticket, err := api.Space("photos").CreateTicket(t.Context(), user, nil)
		must(t, err)
		tickets = append(tickets, ticket.Token)
	}

	// The test's page must have the origin of the example, so that it can look into its frame.
	reports := make(chan string, 1)
	mux := http.NewServeMux()
	mux.Handle("/", httputil.NewSingleHostReverseProxy(startFilesBackend(t, example, base)))
	mux.Handle("/gallery.html", http.FileServer(http.Dir("testdata/tus")))
	mux.Handle("/dist/uploader.js", http.FileServer(http.Dir(example)))
	mux.HandleFunc("POST /report", func(_ http.ResponseWriter, r *http.Request) {
		text, _ := io.ReadAll(r.Body)
		reports <- string(text)
	})
	page := httptest.NewServer(mux)
	defer page.Close()

	stop := startProgram(t, "chromium-headless-shell", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--remote-debugging-port=0",
		"--user-data-dir="+t.TempDir(), page.URL+"/gallery.html?base="+base+"&ticket="+strings.Join(tickets, ","))
	defer stop()

	select {
	case got := <-reports:
		if want := "width 7, text hello, signed true, separate true"; got != want {
			t.Errorf("the page reports %q, want %q", got, want)
		}
	case <-time.After(3 * time.Minute):
		t.Error("the page has sent no report")
	}
}

// uploadWithThumbnail stores the text "hello" for ann, with a thumbnail that is 7 pixels wide.
func uploadWithThumbnail(t *testing.T, api *files.Service, base string) {
	f, err := api.Space("photos").Upload(t.Context(), strings.NewReader("hello"), 5, &files.UploadOptions{Name: "a.txt", Owner: "ann"})
	must(t, err)

	var thumbnail bytes.Buffer
	must(t, jpeg.Encode(&thumbnail, image.NewGray(image.Rect(0, 0, 7, 7)), nil))
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPut, base+"/api/v1/files/"+f.ID+"/derived/thumbnail.jpg", &thumbnail)
	must(t, err)

	resp, err := http.DefaultClient.Do(req)
	must(t, err)
	must(t, resp.Body.Close())
	if resp.StatusCode != http.StatusOK {
		t.Fatalf("store the thumbnail: got status %d, want 200", resp.StatusCode)
	}
}

// startFilesBackend runs the example's backend against the node at base, and returns its URL.
func startFilesBackend(t *testing.T, example, base string) *url.URL {
	addr := freeAddrs(t, 1)[0]
	t.Setenv("HOLDFAST_URL", base)
	t.Setenv("PORT", fmt.Sprint(portOf(addr)))
	startProgram(t, "node", filepath.Join(example, "server.mjs"))

	eventually(t, "start the example's backend", func() error {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			return err
		}
		return conn.Close()
	})
	return &url.URL{Scheme: "http", Host: addr}
}
