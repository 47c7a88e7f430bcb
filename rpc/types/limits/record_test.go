package limits

import (
	"fmt"
	"net/http"
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	fsmlimits "github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestRecordedTokensAreChargedBeyondTheLimit(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	createYearlyPolicies(t, c, 5, 100)
	api := pb.NewLimitsClient(c.Conn)
	for _, step := range []struct {
		tokens  int32
		used    string
		allowed bool // whether a check would be allowed afterwards
	}{
		{3, "limit-0 3/5, limit-1 3/100", true},
		{4, "limit-0 7/5, limit-1 7/100", false},
		{-2, "limit-0 5/5, limit-1 5/100", false},
		{-1, "limit-0 4/5, limit-1 4/100", true},
		{-50, "limit-0 0/5, limit-1 0/100", true},
	} {
		resp, err := api.Record(t.Context(), &pb.RecordRequest{ClientId: "a", Tokens: step.tokens})
		if err != nil {
			t.Fatal(err)
		}
		if len(resp.Limits) != 2 || fmt.Sprintf("limit-0 %d/5, limit-1 %d/100", resp.Limits[0].CurrentUsage, resp.Limits[1].CurrentUsage) != step.used {
			t.Errorf("record %d: got %v, want %s", step.tokens, resp, step.used)
		}
		if got := usageSummary(t, c, "a"); got != step.used {
			t.Errorf("after %d: got %s, want %s", step.tokens, got, step.used)
		}
		if peek, err := api.Peek(t.Context(), &pb.CheckRequest{ClientId: "a"}); err != nil || peek.Allowed != step.allowed {
			t.Errorf("check after %d: got %v, %v; want allowed %v", step.tokens, peek, err, step.allowed)
		}
	}
}

func TestRepeatedRecordsAreChargedOnce(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	createYearlyPolicies(t, c, 5)
	for range 2 {
		if status, resp := c.REST(http.MethodPost, "/api/v1/ratelimit/record", `{"client_id":"a","tokens":3}`, "Idempotency-Key", "k"); status != http.StatusOK {
			t.Fatal(status, resp)
		}
	}

	if got := usageSummary(t, c, "a"); got != "limit-0 3/5" {
		t.Errorf("with an idempotency key: got %s, want 3/5", got)
	}

	body, err := proto.Marshal(&pb.RecordRequest{ClientId: "a", Tokens: 4})
	if err != nil {
		t.Fatal(err)
	}

	for range 2 {
		f := c.Frames(&corepb.PackedFrame{
			Client: []byte("0123456789abcdef"), Shard: c.ShardForKey("client:a").ID, Seq: 1,
			Ops: servetest.Packed(&corepb.Op{Type: fsmlimits.TypeID, Method: methodRecord, Request: body}),
		})[0]
		if f.Error != nil || f.Results[0].Code != 0 {
			t.Fatal(f)
		}
	}

	if got := usageSummary(t, c, "a"); got != "limit-0 7/5" {
		t.Errorf("with a frame: got %s, want 7/5", got)
	}
}

func TestInvalidRecordsAreRejected(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	for _, body := range []string{
		`{"client_id":"a"}`, `{"tokens":1}`, `{"client_id":"a","tokens":1000000001}`, `{"client_id":"a","tokens":-1000000001}`,
		`{"client_id":"a","tokens":-2147483648}`, `{"client_id":"a","tokens":1,"ip":"x"}`,
	} {
		if status, resp := c.REST(http.MethodPost, "/api/v1/ratelimit/record", body); status != http.StatusBadRequest {
			t.Errorf("%s: got %d %v, want status 400", body, status, resp)
		}
	}

	if status, resp := c.REST(http.MethodPost, "/api/v1/ratelimit/record", `{"client_id":"a","tokens":1}`); status != http.StatusOK {
		t.Errorf("no limit applies: got %d %v, want status 200", status, resp)
	}
}
