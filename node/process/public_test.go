package process_test

import (
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	pb "github.com/holdfastdb/holdfast/api/pb/core"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// sizedDisk is a file system of 100 GiB with the given free space.
type sizedDisk struct {
	vfs.FS
	free *atomic.Uint64
}

func (d sizedDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	const total = 100 << 30
	return vfs.DiskUsage{TotalBytes: total, AvailBytes: d.free.Load(), UsedBytes: total - d.free.Load()}, nil
}

// expect sends a request to the API listener and checks the status code. It returns the response body followed by the Location header.
func (g *authNode) expect(status int, route, body string, header ...string) string {
	g.t.Helper()
	method, path, _ := strings.Cut(route, " ")
	req, err := http.NewRequestWithContext(g.t.Context(), method, "http://"+g.HTTPAddr()+path, strings.NewReader(body))
	if err != nil {
		g.t.Fatal(err)
	}
	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		g.t.Fatal(err)
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(resp.Body) // a partial body is enough for the failure message
	if resp.StatusCode != status {
		g.t.Fatalf("%s: got %d %s, want %d", route, resp.StatusCode, text, status)
	}
	return string(text) + resp.Header.Get("Location")
}

// between returns the part of text between the first occurrence of before and the next occurrence of after.
func between(text, before, after string) string {
	_, rest, _ := strings.Cut(text, before)
	found, _, _ := strings.Cut(rest, after)
	return found
}

func TestLowDiskSpaceRejectsPublicWritesFirst(t *testing.T) {
	var free atomic.Uint64
	free.Store(50 << 30)
	g := startAuthNode(t, func(c *process.Config) { c.Node.FS = sizedDisk{vfs.Default, &free} })
	setFree := func(bytes uint64, paused bool) {
		free.Store(bytes)
		for g.Node.PublicWritesPaused() != paused {
			time.Sleep(10 * time.Millisecond)
		}
	}

	key := []string{"X-Api-Key", g.key("admin")}
	project, err := activitypb.NewActivityClient(g.local).PutProject(t.Context(), &activitypb.ActivityProject{Project: "shop"})
	if err != nil {
		t.Fatal(err)
	}
	event := fmt.Sprintf(`{"writeKey": %q, "event": "Paid", "userId": "ann"}`, project.WriteKey)
	g.expect(http.StatusOK, "PUT /api/v1/spaces/s", "{}", key...)
	issued := g.expect(http.StatusOK, "POST /api/v1/spaces/s/tickets", `{"user_id": "ann"}`, key...)
	ticket := []string{"Authorization", "Bearer hft_" + between(issued, `"hft_`, `"`)}
	file := between(strings.ReplaceAll(g.expect(http.StatusOK, "POST /api/v1/spaces/s/files", "hello", ticket...), " ", ""), `"file_id":"`, `"`)
	tus := []string{"Tus-Resumable", "1.0.0", "Upload-Offset", "0", "Content-Type", "application/offset+octet-stream"}
	created := g.expect(http.StatusCreated, "POST /api/v1/spaces/s/uploads", "", append(key, "Tus-Resumable", "1.0.0", "Upload-Length", "5")...)
	upload := "PATCH /api/v1/uploads/" + between(created, "/api/v1/uploads/", "?")

	setFree(4<<30, true)
	g.expect(http.StatusServiceUnavailable, "POST /v1/track", event)
	g.expect(http.StatusTooManyRequests, "POST /api/v1/spaces/s/files", "hello", ticket...)
	g.expect(http.StatusInsufficientStorage, upload, "hello", tus...)

	// Public clients can still read and delete, and clients with an API key can still write, even to an upload URL.
	g.expect(http.StatusOK, "GET /api/v1/files/"+file+"/content", "", ticket...)
	g.expect(http.StatusOK, "DELETE /api/v1/files/"+file, "", ticket...)
	g.expect(http.StatusOK, "POST /api/v1/queues/q/tasks", `{"type": "t"}`, key...)
	g.expect(http.StatusNoContent, upload, "hello", append(tus, key...)...)

	setFree(50<<30, false)
	g.expect(http.StatusOK, "POST /v1/track", event)
}

func TestResponseSizeIsBoundedForFrameFullOfScans(t *testing.T) {
	const sessionsType, saveMethod, scanMethod = 3, 9, 69
	g := startAuthNode(t, nil)
	stream, err := pb.NewDataClient(g.conn).Frames(metadata.AppendToOutgoingContext(t.Context(), "x-api-key", g.key("admin")), grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		t.Fatal(err)
	}

	var seq uint64
	send := func(isQuery bool, method uint32, req proto.Message, count int) []*pb.OpResult {
		seq++
		request, _ := proto.Marshal(req) // cannot fail for these messages
		frame := &pb.FrameRequest{Client: []byte("0123456789abcdef"), Shard: 1, Seq: seq, AckUpTo: seq - 1, Query: isQuery}
		frame.Ops = slices.Repeat([]*pb.Op{{Type: sessionsType, Method: method, Request: request}}, count)
		sendErr := stream.Send(frame)

		r, err := stream.Recv()
		if err := errors.Join(sendErr, err); err != nil || r.Error != nil {
			t.Fatalf("got %v, %v, want results", r.GetError(), err)
		}
		return r.Results
	}
	for i := range 10 {
		hash := sha256.Sum256([]byte{byte(i)})
		session := &sessionspb.SavedSession{TokenHash: hash[:], Data: make([]byte, 60_000), ExpiresAtMs: time.Now().Add(time.Hour).UnixMilli()}
		if r := send(false, saveMethod, session, 1); r[0].Code != 0 {
			t.Fatal(r[0].Message)
		}
	}

	size := 0
	retryable := 0
	for _, r := range send(true, scanMethod, &sessionspb.ScanSavedRequest{}, fsm.MaxOps) {
		size += len(r.Response)
		if r.Reason == serve.FrameFull.Reason {
			retryable++
		}
	}
	if size < fsm.MaxResultBytes || size > 3*fsm.MaxResultBytes || retryable < fsm.MaxOps-10 {
		t.Errorf("got %d bytes, and %d scans to retry; want a few pages, and the other scans rejected because the frame is full", size, retryable)
	}
}
