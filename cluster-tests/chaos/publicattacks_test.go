package chaos

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/url"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

// publicAccess holds the addresses and credentials that any visitor of a tenant's web page can obtain. It is passed to the
// attacker process as JSON, so its fields are exported.
type publicAccess struct {
	// Addr and SQS are the addresses of --public and --sqs.
	Addr, SQS string
	// Video, Share and Upload are the paths of a public file, of a share link and of an unfinished upload.
	Video, Share, Upload  string
	WriteKey, AccessKeyID string
	// Each list has one ticket (a short-lived signed token) per user.
	FileTickets, InboxTickets, SuggestTickets []string
}

// ticketUsers is the number of accounts that the attacker has signed up for.
const ticketUsers = 32

// stringField returns a string field from the response to a request.
func (n target) stringField(t *testing.T, name, method, path, body string) string {
	t.Helper()
	var fields map[string]any
	if err := json.Unmarshal(n.mustSend(t, method, path, body), &fields); err != nil {
		t.Fatal(err)
	}

	text, ok := fields[name].(string)
	if !ok {
		t.Fatalf("%s %s: got %v, want the field %s", method, path, fields, name)
	}
	return text
}

func pathOf(t *testing.T, link string) string {
	u, err := url.Parse(link)
	if err != nil || u.Path == "" {
		t.Fatalf("got the link %q, %v", link, err)
	}
	return u.Path
}

// publishSite creates the public resources of the tenant "shop", and returns a credential of each kind that its visitors can obtain.
func publishSite(t *testing.T, admin target) publicAccess {
	p := admin.public
	p.WriteKey = admin.stringField(t, "write_key", "PUT", "activity/shop%2Fweb", "{}")
	p.AccessKeyID = admin.stringField(t, "access_key_id", "POST", "keys/shop/access-key", "{}")

	admin.mustSend(t, "PUT", "spaces/shop%2Fmedia", `{"public": true}`)
	video := admin.stringField(t, "file_id", "POST", "spaces/shop%2Fmedia/files", noise(8<<20))
	p.Video = "/api/v1/files/" + video + "/content"
	p.Share = pathOf(t, admin.stringField(t, "url", "POST", "files/"+video+"/shares", "{}"))
	p.Upload = createUpload(t, admin)

	admin.mustSend(t, "PUT", "suggest/shop%2Fsearch/settings", `{"public": true}`)
	for i := range ticketUsers {
		user := fmt.Sprintf(`{"user_id": "u%d"}`, i)
		p.FileTickets = append(p.FileTickets, admin.stringField(t, "ticket", "POST", "spaces/shop%2Fmedia/tickets", user))
		p.InboxTickets = append(p.InboxTickets, admin.stringField(t, "ticket", "POST", fmt.Sprintf("users/u%d/inbox/ticket", i), "{}"))
		p.SuggestTickets = append(p.SuggestTickets, admin.stringField(t, "ticket", "POST", fmt.Sprintf("suggest/shop%%2Fsearch/users/u%d/ticket", i), "{}"))
	}
	return p
}

// createUpload returns the path of an upload that has no bytes yet.
func createUpload(t *testing.T, admin target) string {
	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+admin.http+"/api/v1/spaces/shop%2Fmedia/uploads", nil)
	if err != nil {
		t.Fatal(err)
	}
	req.Header = http.Header{"Authorization": {"Bearer " + admin.key}, "Tus-Resumable": {"1.0.0"}, "Upload-Length": {"100000000"}}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	return pathOf(t, resp.Header.Get("Location"))
}

// noise returns a string that compresses poorly.
func noise(size int) string {
	raw := make([]byte, size/4*3)
	_, _ = rand.Read(raw) // never fails
	return base64.StdEncoding.EncodeToString(raw)
}

// publicAttacks returns the attacks that use no credential or a public one. Each connection poses as a trusted proxy and
// sends a different client address in X-Forwarded-For.
func publicAttacks() []attack {
	const unfinished = "Content-Length: 4000000\r\n\r\n"
	spaces := strings.Repeat(" ", 300_000)
	basic := func(p publicAccess) string {
		return "Authorization: Basic " + base64.StdEncoding.EncodeToString([]byte(p.WriteKey+":")) + "\r\n"
	}
	bearer := func(ticket string) string { return "Authorization: Bearer " + ticket + "\r\n" }
	withLength := func(body string) string { return fmt.Sprintf("Content-Length: %d\r\n\r\n%s", len(body), body) }
	events := strings.Repeat(`,{"type":"track","event":"e","userId":"u","properties":{"a":"`+noise(20_000)+`"}}`, 50)
	batch := withLength(`{"batch":[` + events[1:] + `]}`)
	searches := withLength(`{"events":[` + strings.Repeat(`,{"type":"searched","text":"`+noise(200)+`"}`, 100)[1:] + `]}`)

	return []attack{
		holdConnections("no credential: batches that never end", 8, func(publicAccess, int) (string, string) {
			return "POST /v1/batch", unfinished + spaces
		}),
		holdConnections("no credential: 2,048 downloads that are never read", 32, func(p publicAccess, _ int) (string, string) {
			return "GET " + p.Video, "\r\n"
		}),
		holdConnections("share link: downloads that are never read", 8, func(p publicAccess, _ int) (string, string) {
			return "GET " + p.Share, "\r\n"
		}),
		holdConnections("write key: batches that never end", 8, func(p publicAccess, _ int) (string, string) {
			return "POST /v1/batch", basic(p) + unfinished + spaces
		}),
		holdConnections("write key: large batches", 2, func(p publicAccess, _ int) (string, string) {
			return "POST /v1/batch", basic(p) + batch
		}),
		holdConnections("upload URL: parts that never end", 8, func(p publicAccess, _ int) (string, string) {
			return "PATCH " + p.Upload, "Tus-Resumable: 1.0.0\r\nUpload-Offset: 0\r\nContent-Type: application/offset+octet-stream\r\n" + unfinished + spaces
		}),
		holdConnections("file tickets: uploads that never end", 8, func(p publicAccess, user int) (string, string) {
			return "POST /api/v1/spaces/shop%2Fmedia/files", bearer(p.FileTickets[user]) + unfinished + spaces
		}),
		holdConnections("file tickets: lists", 8, func(p publicAccess, user int) (string, string) {
			return "GET /api/v1/spaces/shop%2Fmedia/files?ticket=" + p.FileTickets[user], "\r\n"
		}),
		holdConnections("inbox tickets: streams", 32, func(p publicAccess, user int) (string, string) {
			return fmt.Sprintf("GET /api/v1/users/u%d/inbox/stream?ticket=%s", user, p.InboxTickets[user]), "\r\n"
		}),
		holdConnections("autocomplete tickets: searches", 8, func(p publicAccess, user int) (string, string) {
			return "POST /api/v1/suggest/shop%2Fsearch/events", bearer(p.SuggestTickets[user]) + searches
		}),
		toSQS(holdConnections("id of an access key: bodies that never end", 8, func(p publicAccess, _ int) (string, string) {
			return "POST /", wrongSignature(p.AccessKeyID) + unfinished + spaces
		})),
	}
}

// holdConnections returns an attack that opens connections, sends one raw HTTP request on each, and holds them open without reading the
// response body. request returns the method and path (route), and the remaining headers and body (rest).
func holdConnections(name string, connections int, request func(p publicAccess, user int) (route, rest string)) attack {
	var sent atomic.Int32
	return attack{name, func(ctx context.Context, n target) {
		for range connections {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", n.public.Addr)
			if err != nil {
				break
			}
			context.AfterFunc(ctx, func() { _ = conn.Close() })

			// With a large receive buffer, the kernel would accept the whole download, and the node would not have to hold it.
			if tcp, ok := conn.(*net.TCPConn); ok {
				_ = tcp.SetReadBuffer(4 << 10)
			}

			i := int(sent.Add(1))
			route, rest := request(n.public, i%ticketUsers)
			_, _ = fmt.Fprintf(conn, "%s HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 10.0.%d.%d\r\n", route, i/256, i%256)
			_, _ = io.WriteString(conn, rest)
			if i == 1 {
				mustReachHandler(conn, route)
			}
		}

		<-ctx.Done()
	}}
}

// mustReachHandler panics if the node responds with a 40x status. An attack with a wrong path or credential would never reach the
// handler that it is meant to test.
func mustReachHandler(conn net.Conn, route string) {
	status := make([]byte, len("HTTP/1.1 200"))
	_, _ = io.ReadFull(conn, status) // an unfinished request gets no response

	// All connections write to the same upload, and the handler responds with 409 if another one was faster.
	if strings.HasPrefix(string(status), "HTTP/1.1 40") && string(status) != "HTTP/1.1 409" {
		panic(fmt.Sprintf("%s: got %s", route, status))
	}
}

// toSQS redirects an attack from the public listener to the SQS listener.
func toSQS(a attack) attack {
	return attack{a.name, func(ctx context.Context, n target) {
		n.public.Addr = n.public.SQS
		a.run(ctx, n)
	}}
}

// wrongSignature returns SigV4 headers with an invalid signature. The node must read the whole body before it can detect that.
func wrongSignature(accessKeyID string) string {
	date := time.Now().UTC().Format("20060102T150405Z")
	return fmt.Sprintf("X-Amz-Date: %s\r\nX-Amz-Target: AmazonSQS.SendMessage\r\n"+
		"Authorization: AWS4-HMAC-SHA256 Credential=%s/%s/r/sqs/aws4_request, SignedHeaders=host;x-amz-date;x-amz-target, Signature=%s\r\n",
		date, accessKeyID, date[:8], strings.Repeat("0", 64))
}

// largeWork makes memory-intensive calls, which public clients must not be able to starve. It returns the latency of each.
func (b *bystander) largeWork(ctx context.Context) (latencies []time.Duration, _ error) {
	task := []byte(`{"payload": "` + strings.Repeat("x", 150_000) + `"}`)
	for _, call := range []struct {
		method, path string
		body         []byte
	}{
		{"POST", "queues/bank%2Fq/tasks", task},
		{"GET", "queues", nil},
		{"GET", b.downloadPath, nil},
	} {
		began := time.Now()
		if _, err := b.rest.send(ctx, http.DefaultClient, call.method, call.path, call.body); err != nil {
			return nil, err
		}
		latencies = append(latencies, time.Since(began))
	}

	return latencies, nil
}
