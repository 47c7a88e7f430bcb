package sim

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// browser sends plain HTTP requests to the nodes.
type browser struct {
	*workerFixture
	client *http.Client
}

func withBrowser(t *testing.T, test func(b *browser)) {
	withWorker(t, 3, func(s *workerFixture) {
		dial := func(ctx context.Context, _, addr string) (net.Conn, error) {
			ctx, cancel := context.WithTimeout(ctx, time.Second) // net/http lets a dial outlive its request
			defer cancel()
			return s.net.Host(clientIPs[2]).Dial(ctx, addr)
		}

		_, err := s.consumer.Files().ConfigureSpace(s.t.Context(), "s", files.SpaceConfig{}, nil)
		s.must(err)
		test(&browser{s, &http.Client{Timeout: 15 * time.Second, Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}})
	})
}

// send sends a tus (resumable upload protocol) request to a node and returns the response status and headers. The status
// is 0 if there is no complete response. header lists the request headers as alternating names and values.
func (b *browser) send(to *server, method, target string, body []byte, header ...string) (status int, _ http.Header) {
	u, _ := url.Parse(target) // the URLs in these tests are always valid
	req, _ := http.NewRequestWithContext(b.t.Context(), method, fmt.Sprintf("http://%s:%d%s", to.ip, httpPort, u.Path), bytes.NewReader(body))
	req.Header.Set("Tus-Resumable", "1.0.0")

	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	resp, err := b.client.Do(req)
	if err != nil {
		return 0, nil
	}
	defer resp.Body.Close()

	if _, err := io.Copy(io.Discard, resp.Body); err != nil {
		return 0, nil
	}
	return resp.StatusCode, resp.Header
}

func TestUploadOffsetNeverRegressesAcrossPowerCuts(t *testing.T) {
	testenv.Slow(t)
	withBrowser(t, func(b *browser) {
		const chunkSize = 20_000
		data := make([]byte, 300*chunkSize)
		_, _ = rand.NewChaCha8([32]byte{}).Read(data)
		_, created := b.send(b.list()[0], "POST", "/api/v1/spaces/s/uploads", nil, "Upload-Length", fmt.Sprint(len(data)))

		var uploading sync.WaitGroup
		var acked atomic.Int64
		uploading.Go(func() {
			for i := 0; acked.Load() < int64(len(data)) && !b.t.Failed(); i++ {
				time.Sleep(50 * time.Millisecond)
				to, at := b.list()[i%3], acked.Load()

				status, header := b.send(to, "PATCH", created.Get("Location"), data[at:min(at+chunkSize, int64(len(data)))],
					"Content-Type", "application/offset+octet-stream", "Upload-Offset", fmt.Sprint(at))
				if status == http.StatusConflict {
					status, header = b.send(to, "HEAD", created.Get("Location"), nil)
				}

				switch offset, _ := strconv.ParseInt(header.Get("Upload-Offset"), 10, 64); {
				case status/100 == 2 && offset >= at:
					acked.Store(offset)
				case status != 0 && status != http.StatusServiceUnavailable:
					b.t.Errorf("got status %d and offset %d after the offset %d", status, offset, at)
				}
			}
		})

		for round := range 6 {
			for acked.Load() < int64(round+1)*40*chunkSize && !b.t.Failed() {
				time.Sleep(7 * time.Millisecond)
			}

			victims := b.list()[round/2 : round/2+1]
			if round%2 == 1 {
				victims = b.list()
			}

			for _, s := range victims {
				s.powerCut(0)
			}

			time.Sleep(time.Second)
			for _, s := range victims {
				s.start()
			}
			b.must(b.WaitHealthy(b.t.Context()))
		}
		uploading.Wait()

		content, err := b.consumer.Files().Open(b.t.Context(), created.Get("Holdfast-File-Id"), nil)
		b.must(err)
		defer content.Close()

		if got, err := io.ReadAll(content); err != nil || !bytes.Equal(got, data) {
			b.t.Errorf("downloaded %d bytes with error %v, want the uploaded content", len(got), err)
		}
	})
}

func TestHeadTakesOverFromOpenRequestOnAnotherNode(t *testing.T) {
	withBrowser(t, func(b *browser) {
		const chunkType = "application/offset+octet-stream"
		first, second := b.list()[0], b.list()[1]
		_, created := b.send(first, "POST", "/api/v1/spaces/s/uploads", nil, "Upload-Length", "6")
		target, err := url.Parse(created.Get("Location"))
		b.must(err)

		// The browser's requests would reset a connection from the browser's own address, because each starts a new host.
		stale, err := b.net.Host("10.0.2.1").Dial(b.t.Context(), fmt.Sprintf("%s:%d", first.ip, httpPort))
		b.must(err)
		defer stale.Close()
		_, err = fmt.Fprintf(stale, "PATCH %s HTTP/1.1\r\nHost: %s\r\nTus-Resumable: 1.0.0\r\nContent-Type: %s\r\n"+
			"Upload-Offset: 0\r\nContent-Length: 6\r\n\r\nabc", target.Path, target.Host, chunkType)
		b.must(err)
		time.Sleep(time.Second)

		_, head := b.send(second, "HEAD", target.Path, nil)
		if offset := head.Get("Upload-Offset"); offset != "0" {
			b.t.Fatalf("got the offset %q, want 0 while the first node still buffers its bytes", offset)
		}
		time.Sleep(10 * time.Second) // the first node tries to store its buffer

		status, _ := b.send(second, "PATCH", target.Path, []byte("abcdef"), "Content-Type", chunkType, "Upload-Offset", "0")
		if status != http.StatusNoContent {
			b.t.Errorf("PATCH at the offset from HEAD: got status %d, want 204", status)
		}
	})
}

func TestDelayedUploadDoesNotResurrectDeletedFile(t *testing.T) {
	withBrowser(t, func(b *browser) {
		ctx := b.t.Context()
		host := b.net.Host("10.0.2.1")
		node := b.list()[0].ip
		// Divert the SDK's first HTTP connection into a buffer, so that the test can deliver the request later.
		sdkEnd, testEnd := net.Pipe()
		var diverted atomic.Bool
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			if strings.HasSuffix(addr, fmt.Sprint(":", httpPort)) && !diverted.Swap(true) {
				return sdkEnd, nil
			}
			return host.Dial(ctx, addr)
		}
		var delayed bytes.Buffer
		var reading sync.WaitGroup
		reading.Go(func() { _, _ = delayed.ReadFrom(testEnd) }) // returns when the SDK abandons the connection
		sdk, err := client.Dial(ctx, client.Config{Addrs: []string{fmt.Sprint(node, ":", grpcPort)}, Dial: dial})
		b.must(err)
		defer sdk.Close()
		f, err := sdk.Files().Space("s").Upload(ctx, strings.NewReader("hello"), 5, &files.UploadOptions{Key: "k"})
		b.must(err)
		b.must(sdk.Files().Delete(ctx, f.ID))
		reading.Wait()

		lateConn, err := host.Dial(ctx, fmt.Sprint(node, ":", httpPort))
		b.must(err)
		defer lateConn.Close()
		_, err = delayed.WriteTo(lateConn)
		b.must(err)
		resp, err := http.ReadResponse(bufio.NewReader(lateConn), nil)
		b.must(err)
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusNotFound {
			b.t.Errorf("the late request got the status %d, want 404", resp.StatusCode)
		}

		usage, err := sdk.Files().Space("s").GetUsage(ctx)
		b.must(err)
		if usage.Files != 0 || usage.Uploading != 0 {
			b.t.Errorf("the space has %d files and %d uploads, want none", usage.Files, usage.Uploading)
		}
	})
}

func TestShareDownloadLimitHoldsAcrossLeaderKill(t *testing.T) {
	withBrowser(t, func(b *browser) {
		ctx := b.t.Context()
		api := b.consumer.Files()
		f, err := api.Space("s").Upload(ctx, bytes.NewReader([]byte("hello")), 5, nil)
		b.must(err)

		share, err := api.CreateShare(ctx, f.ID, &files.CreateShareOptions{ExpiresIn: time.Hour, MaxDownloads: 3})
		b.must(err)
		slot, _ := strconv.ParseUint(f.ID[:4], 16, 16)
		shard, err := serve.ShardAt(b.list()[0].running().Node, uint16(slot))
		b.must(err)

		var downloads sync.WaitGroup
		var succeeded atomic.Int32
		for i := range 50 {
			downloads.Go(func() {
				time.Sleep(time.Duration(i) * 200 * time.Microsecond)
				status := 0
				for try := 0; try < 30 && (status == 0 || status == http.StatusServiceUnavailable); try++ {
					time.Sleep(time.Duration(try*(i+1)) * 10 * time.Millisecond) // a node limits the connections of one unauthenticated client
					status, _ = b.send(b.list()[(i+try)%3], "GET", share.URL, nil)
				}

				if status == http.StatusOK {
					succeeded.Add(1)
				} else if status != http.StatusGone {
					b.t.Errorf("got status %d, want 200 or 410", status)
				}
			})
		}

		time.Sleep(5 * time.Millisecond)
		leader := b.leader(shard)
		leader.kill()
		downloads.Wait()

		leader.start()
		b.must(b.WaitHealthy(ctx))
		if succeeded.Load() > 3 {
			b.t.Errorf("%d downloads succeeded, want at most 3", succeeded.Load())
		}
	})
}
