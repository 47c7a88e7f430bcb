package usage_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	evaluationpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/evaluation/v2"
	"google.golang.org/grpc/metadata"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

const (
	day   = 24 * time.Hour
	plain = `"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"`
)

type cluster struct {
	*servetest.Cluster
	t *testing.T
}

func run(t *testing.T, test func(cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, flags.Type)
		defer c.Close()
		test(cluster{c, t})
	})
}

func (c cluster) request(status int, method, path, body string) map[string]any {
	c.t.Helper()
	got, resp := c.REST(method, path, body, "Flagd-Selector", "flagSetId=p/default")
	if got != status {
		c.t.Fatalf("%s %s: got %d %v, want %d", method, path, got, resp, status)
	}
	return resp
}

func (c cluster) put(key, more string) {
	c.t.Helper()
	if _, err := pb.NewFlagsClient(c.Conn).Put(c.t.Context(), &pb.PutRequest{Project: "p", Key: key, Definition: "{" + plain + more + "}"}); err != nil {
		c.t.Fatal(err)
	}
}

func (c cluster) report(key, variant string) {
	c.t.Helper()
	c.request(200, "POST", "/api/v1/flag-sets/p/usage", fmt.Sprintf(`{"served":[{"key":%q,"variant":%q,"count":3}]}`, key, variant))
}

// wantUsage checks the usage of the flag "f". Each element of want is "VARIANT DATE COUNT/TOTAL".
func (c cluster) wantUsage(days uint32, want ...string) {
	c.t.Helper()
	resp, err := pb.NewFlagUsageClient(c.Conn).GetUsage(c.t.Context(), &pb.UsageRequest{Project: "p", Key: "f", Days: days})
	var got []string
	for _, v := range resp.GetVariants() {
		for _, d := range v.Days {
			got = append(got, fmt.Sprintf("%s %s %v/%v", v.Variant, d.Date, d.Count, v.Count))
		}
	}

	if err != nil || !slices.Equal(got, want) {
		c.t.Errorf("got %q, %v, want %q", got, err, want)
	}
}

func TestUsageIsCountedByVariantAndDay(t *testing.T) {
	run(t, func(c cluster) {
		c.report("f", "on") // before the flag exists
		c.put("f", "")
		c.report("f", "on")
		c.report("f", "off")
		c.report("f", "invented")
		time.Sleep(day)
		c.report("f", "on")
		c.wantUsage(0, "off 2000-01-01 3/3", "on 2000-01-01 3/6", "on 2000-01-02 3/6")
		c.wantUsage(1, "on 2000-01-02 3/3")
		c.request(400, "GET", "/api/v1/flags/p/f/usage?days=91", "")
		c.request(404, "GET", "/api/v1/flags/p/g/usage", "")
		c.request(400, "POST", "/api/v1/flag-sets/p/usage", `{"served":[`+strings.Repeat("{},", pb.MaxServed)+`{}]}`)
	})
}

func TestNodeReportsEvaluationsOnceDespiteFaults(t *testing.T) {
	for _, fault := range []servetest.Fault{servetest.None, servetest.Rejected, servetest.ResponseLost} {
		run(t, func(c cluster) {
			c.put("f", "")
			c.ShardForKey("p/default").Fault = fault
			c.request(200, "POST", "/ofrep/v1/evaluate/flags/f", `{"context":{}}`)
			c.request(200, "POST", "/ofrep/v1/evaluate/flags", `{"context":{}}`)

			ctx := metadata.NewIncomingContext(c.t.Context(), metadata.Pairs("flagd-selector", "flagSetId=p/default"))
			if _, err := c.Conn.Call(ctx, "/flagd.evaluation.v2.Service/ResolveBoolean", &evaluationpb.ResolveBooleanRequest{FlagKey: "f"}); err != nil {
				c.t.Fatal(err)
			}

			c.wantUsage(0)
			time.Sleep(200 * time.Second)
			c.wantUsage(0, "off 2000-01-01 3/3")
		})
	}
}

func TestListStaleReturnsOnlyUnchangedUnusedOrSingleVariantFlags(t *testing.T) {
	run(t, func(c cluster) {
		for _, key := range []string{"abandoned", "both", "edited", "needed", "one"} {
			c.put(key, "")
		}

		c.put("unused", `,"prerequisites":[{"flag":"needed","variant":"on"}]`)
		c.put("planned", `,"rollout":{"variant":"on","mode":"step","steps":[{"at":"2000-02-01T00:00:00Z","percent":50}]}`)
		c.report("abandoned", "on")
		c.report("one", "off")
		time.Sleep(day + time.Hour)
		c.put("young", "")
		c.put("edited", `,"description":"new"`)
		c.report("one", "on")
		c.report("both", "on")
		c.report("both", "off")

		var got []string
		for req := (&pb.ListStaleRequest{Project: "p", Days: 1, PageSize: 2}); ; {
			resp, err := pb.NewFlagUsageClient(c.Conn).ListStale(c.t.Context(), req)
			if err != nil {
				c.t.Fatal(err)
			}

			for _, f := range resp.Flags {
				got = append(got, f.Key+":"+f.Reason+":"+f.Variant)
			}

			if req.PageToken = resp.NextPageToken; req.PageToken == "" {
				break
			}
		}

		if want := []string{"abandoned:unused:", "one:one_variant:on", "unused:unused:"}; !slices.Equal(got, want) {
			c.t.Errorf("got %q, want %q", got, want)
		}

		resp, err := pb.NewFlagUsageClient(c.Conn).ListStale(c.t.Context(), &pb.ListStaleRequest{Project: "p", Days: 1, Keys: []string{"one", "both", "missing", "one"}})
		if err != nil || len(resp.Flags) != 1 || resp.Flags[0].Key != "one" {
			c.t.Errorf("with keys: got %v, %v; want only the flag one", resp, err)
		}
	})
}
