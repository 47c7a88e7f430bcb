package flagd_test

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	evaluationpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/evaluation/v2"
	syncpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/sync/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

const (
	evaluation = "/flagd.evaluation.v2.Service/"
	onOff      = `"state": "ENABLED", "variants": {"on": true, "off": false}, "defaultVariant": "off"`
	document   = `{"$segments": {"staff": {"keys": ["ann"]}}, "flags": {
		"alone": {` + onOff + `},
		"beta": {` + onOff + `, "targeting": {"if": [{"$ref": "staff"}, "on", "off"]}},
		"child": {` + onOff + `, "prerequisites": [{"flag": "beta", "variant": "on"}]}}}`
)

func withCluster(t *testing.T, test func(*testing.T, *servetest.Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, flags.Type)
		defer c.Close()
		synctest.Wait()
		test(t, c)
	})
}

func apply(t *testing.T, c *servetest.Cluster, project, text string) {
	t.Helper()
	if _, err := pb.NewFlagsClient(c.Conn).Apply(t.Context(), &pb.ApplyRequest{Project: project, Document: text, Prune: true}); err != nil {
		t.Fatal(err)
	}
	synctest.Wait()
}

// stream is a fake server-side gRPC stream that receives one request and buffers the responses in sent.
type stream struct {
	grpc.ServerStream
	ctx     context.Context
	request proto.Message
	sent    chan any
	ended   chan error
}

func (s *stream) Context() context.Context { return s.ctx }

func (s *stream) RecvMsg(m any) error {
	proto.Merge(m.(proto.Message), s.request)
	return nil
}

func (s *stream) SendMsg(m any) error {
	s.sent <- m
	return nil
}

func open(t *testing.T, c *servetest.Cluster, method, selector string, req proto.Message) *stream {
	ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("flagd-selector", selector))
	s := &stream{ctx: ctx, request: req, sent: make(chan any, 100), ended: make(chan error, 1)}
	go func() { s.ended <- c.Conn.Stream(method, s) }()
	synctest.Wait()
	return s
}

func events(t *testing.T, c *servetest.Cluster, selector string) *stream {
	return open(t, c, evaluation+"EventStream", selector, &evaluationpb.EventStreamRequest{})
}

// expectChanges drains the buffered events and checks the changes in them. Each element of want is "TYPE KEY", in sorted
// order.
func (s *stream) expectChanges(t *testing.T, want ...string) {
	t.Helper()
	var got []string
	for len(s.sent) > 0 {
		changes, _ := (<-s.sent).(*evaluationpb.EventStreamResponse).GetData().AsMap()["flags"].(map[string]any)
		for key, change := range changes {
			got = append(got, fmt.Sprint(change.(map[string]any)["type"], " ", key))
		}
	}

	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("got changes %q, want %q", got, want)
	}
}

func TestIntegersAreExact(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		for value, want := range map[string]string{
			"9007199254740993": "9007199254740993 OK", "1e3": "1000 OK", "0.5": "0 InvalidArgument", "1e30": "0 InvalidArgument", `"1"`: "0 InvalidArgument",
		} {
			apply(t, c, "default", `{"flags": {"n": {"state": "ENABLED", "variants": {"v": `+value+`}, "defaultVariant": "v"}}}`)
			var resp evaluationpb.ResolveIntResponse
			err := c.Conn.Invoke(t.Context(), evaluation+"ResolveInt", &evaluationpb.ResolveIntRequest{FlagKey: "n"}, &resp)
			if got := fmt.Sprint(resp.GetValue(), status.Code(err)); got != want {
				t.Errorf("%s: got %s, want %s", value, got, want)
			}
		}
	})
}

func TestEventsIncludeDependentFlags(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		s := events(t, c, "flagSetId=shop")
		apply(t, c, "shop", document)
		s.expectChanges(t, "write alone", "write beta", "write child")

		changed := strings.Replace(document, "ann", "bob", 1)
		apply(t, c, "shop", changed)
		s.expectChanges(t, "update beta", "update child")
		changed = strings.Replace(changed, "alone", "single", 1)
		apply(t, c, "shop", changed)
		s.expectChanges(t, "delete alone", "write single")
		apply(t, c, "shop", `{"metadata": {"team": "web"},`+changed[1:])
		s.expectChanges(t, "update beta", "update child", "update single")
	})
}

func TestEventsWithoutSelectorCoverAllSets(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		all := events(t, c, "")
		other := events(t, c, "flagSetId=other")
		apply(t, c, "shop", document)
		all.expectChanges(t, "write alone", "write beta", "write child")
		other.expectChanges(t)
	})
}

func TestNewStreamReplaysOnlyRecentChanges(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		events(t, c, "")
		apply(t, c, "shop", document)
		time.Sleep(2 * time.Minute)
		apply(t, c, "shop", strings.Replace(document, "ann", "bob", 1))
		time.Sleep(10 * time.Second)
		events(t, c, "").expectChanges(t, "update beta", "update child")
	})
}

func TestSlowStreamIsClosedAfterMissingChanges(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		slow := events(t, c, "")
		time.Sleep(time.Hour) // keep-alive events fill its buffer
		events(t, c, "")
		apply(t, c, "shop", document)
		time.Sleep(2 * time.Minute)

		<-slow.sent
		if err := <-slow.ended; status.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want UNAVAILABLE", err)
		}
	})
}

func TestSyncSendsEachChangeAndListsOmittedFlags(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		s := open(t, c, "/flagd.sync.v1.FlagSyncService/SyncFlags", "", &syncpb.SyncFlagsRequest{Selector: "flagSetId=shop"}) //nolint:staticcheck // as older providers do
		next := func(flags int, leftOut string) {
			t.Helper()
			var got struct {
				Flags   map[string]any
				LeftOut []string `json:"$leftOut"`
			}

			text := (<-s.sent).(*syncpb.SyncFlagsResponse).GetFlagConfiguration()
			if err := json.Unmarshal([]byte(text), &got); err != nil || len(got.Flags) != flags || !strings.Contains(fmt.Sprint(got.LeftOut), leftOut) {
				t.Errorf("got %s, %v, want %d flags and %s left out", text, err, flags, leftOut)
			}
		}

		next(0, "[]")
		apply(t, c, "other", document)
		apply(t, c, "shop", document)
		next(3, "[]")
		apply(t, c, "shop", `{"flags": {"odd": {"state": "ENABLED", "variants": {"a\"b": 1}, "defaultVariant": "a\"b", "targeting": {"var": "x"}}}}`)
		next(0, "odd")
	})
}

func TestTenantReadsOnlyOwnSets(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		shop := c.As(servetest.Principal(t, "shop", "read:flags:shop/default")).Conn
		s := &stream{ctx: t.Context(), request: &evaluationpb.EventStreamRequest{}, sent: make(chan any, 100)}
		go func() { _ = shop.Stream(evaluation+"EventStream", s) }()
		synctest.Wait()
		apply(t, c, "bank", document)
		apply(t, c, "shop", `{"flags": {"cart": {`+onOff+`}}}`)
		s.expectChanges(t, "write cart")

		for selector, want := range map[string]codes.Code{"": codes.OK, "flagSetId=bank": codes.PermissionDenied} {
			ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs("flagd-selector", selector))
			_, resolved := shop.Call(ctx, evaluation+"ResolveBoolean", &evaluationpb.ResolveBooleanRequest{FlagKey: "cart"})
			_, fetched := shop.Call(ctx, "/flagd.sync.v1.FlagSyncService/FetchAllFlags", &syncpb.FetchAllFlagsRequest{})
			if status.Code(resolved) != want || status.Code(fetched) != want {
				t.Errorf("selector %q: got %v and %v, want %v", selector, resolved, fetched, want)
			}
		}
	})
}
