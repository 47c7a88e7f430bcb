package clicks

import (
	"fmt"
	"log/slog"
	"net/netip"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

type fixture struct {
	*testing.T
	*Recorder
	cluster *servetest.Cluster
}

func withRecorder(t *testing.T, test func(fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, serve.Type{State: links.Type(), Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{}, nil }})
		defer c.Close()

		types := serve.Types{{Settings: []serve.AnySettingKind{Settings}}}
		r, err := Open(serve.Env{Node: c, Table: new(serve.Table), Types: types, Log: slog.Default()}, new(visitor.Classifier), 0)
		if err != nil {
			t.Fatal(err)
		}
		defer func() {
			if r.ctx.Err() == nil {
				r.Close()
			}
		}()
		test(fixture{t, r, c})
	})
}

// link creates a link and returns a click on it.
func (f fixture) link(code string) Click {
	f.Helper()
	out, err := shards.OneShot(f.node).DoByCode(f.Context(), code, links.OpInsert, &pb.Insert{Link: &pb.Link{ShortCode: code}})
	if err != nil {
		f.Fatal(err)
	}
	return Click{Link: links.RefOf(out.Link), At: time.Now()}
}

// expectCounts checks a link's click counter and the total number of dropped clicks.
func (f fixture) expectCounts(code string, clicks uint32, dropped float64) {
	f.Helper()
	synctest.Wait()
	registry := prometheus.NewRegistry()
	registry.MustRegister(f.dropped)

	families, _ := registry.Gather()
	var sum float64
	for _, m := range families[0].Metric {
		sum += m.Counter.GetValue()
	}

	out, err := shards.Lookup(f.Context(), f.node, &pb.Address{Code: code})
	if got := out.GetLink().GetClicks(); err != nil || got != clicks || sum != dropped {
		f.Errorf("got %d clicks, %v dropped and error %v, want %d and %v", got, sum, err, clicks, dropped)
	}
}

func TestRecorderBatchesClicksThenGoesIdle(t *testing.T) {
	withRecorder(t, func(f fixture) {
		c := f.link("a")
		for i := range 1000 {
			c.Admitted = i < 10
			f.Record(c)
		}

		before := f.waiting()
		time.Sleep(time.Second / 4)
		f.expectCounts("a", 990, 0)
		if after := f.waiting(); before != 1000 || after != 0 {
			f.Errorf("got %d and then %d waiting clicks, want 1000 and 0", before, after)
		}
		f.wg.Wait()

		if n := f.cluster.ShardForKey("a").CommandCount(links.OpRecord); n != 1 {
			f.Errorf("got %d commands, want 1", n)
		}
	})
}

func TestRecorderRetriesOnlyRejectedCommands(t *testing.T) {
	for fault, want := range map[servetest.Fault]struct {
		clicks  uint32
		dropped float64
	}{servetest.Rejected: {1, 0}, servetest.Lost: {0, 1}, servetest.ResponseLost: {1, 1}} {
		withRecorder(t, func(f fixture) {
			c := f.link("a")
			f.cluster.ShardForKey("a").Fault = fault
			f.Record(c)
			if err := f.Flush(f.Context(), fsm.OneSlot(routing.Slot("a"))); (err != nil) != (want.dropped > 0) {
				f.Errorf("fault %d: Flush returned %v with %v dropped clicks", fault, err, want.dropped)
			}

			time.Sleep(time.Minute)
			f.expectCounts("a", want.clicks, want.dropped)
		})
	}
}

func TestUnresponsiveShardHasBoundedBacklogAndDelaysNoOthers(t *testing.T) {
	withRecorder(t, func(f fixture) {
		code := "b"
		for f.cluster.ShardForKey(code) == f.cluster.ShardForKey("a") {
			code += "b"
		}

		fast := f.link("a")
		slow := f.link(code)
		f.cluster.ShardForKey(code).Leaderless.Store(true)

		const n = 40_000
		for i := range n {
			slow.Referrer = fmt.Sprintf("https://%0100d", i)
			f.Record(slow)
		}

		time.Sleep(time.Second / 4)
		f.Record(fast)
		time.Sleep(time.Second / 4)

		waiting := 0
		f.mu.Lock()

		slots, _ := serve.SlotsOf(f.node, f.cluster.ShardForKey(code).ID)
		for _, b := range f.backlogs[slots] {
			waiting += b.clicks
			if size := recordCommand(b.groups, 1).SizeVT(); size > fsm.MaxBatchBytes/2 {
				f.Errorf("a command has %d bytes, want at most half a frame", size)
			}
		}

		f.mu.Unlock()

		if waiting == n {
			f.Errorf("all %d clicks are pending, want some dropped", n)
		}

		f.expectCounts("a", 1, float64(n-waiting))
		f.Close()
		f.expectCounts("a", 1, n)
	})
}

func TestCloseCommitsQueuedClicks(t *testing.T) {
	withRecorder(t, func(f fixture) {
		c := f.link("a")
		c.UserAgent = strings.Repeat("x", maxQueueBytes/32-clickBytes)

		for range 40 {
			f.Record(c)
		}

		f.Close()
		f.expectCounts("a", 32, 8)
	})
}

func TestVisitorMarkDependsOnKeyLinkAddressAndAgent(t *testing.T) {
	link := &pb.Ref{Id: 1}
	key := []byte("key")
	base := visitorMark(&Click{Link: link}, key)
	for name, got := range map[string]uint32{
		"key":     visitorMark(&Click{Link: link}, []byte("other")),
		"link":    visitorMark(&Click{Link: &pb.Ref{Id: 2}}, key),
		"address": visitorMark(&Click{Link: link, Addr: netip.IPv6Loopback()}, key),
		"agent":   visitorMark(&Click{Link: link, UserAgent: "x"}, key),
	} {
		if got == base || got >= 1<<18 {
			t.Errorf("different %s: got hash %d, want an 18-bit value other than %d", name, got, base)
		}
	}
}

func TestFlushWaitsForBatchCreatedBeforeSplit(t *testing.T) {
	withRecorder(t, func(f fixture) {
		code := "b"
		for f.cluster.ShardForKey(code) != f.cluster.ShardForKey("a") {
			code += "b"
		}

		f.Record(f.link("a"))
		f.Record(f.link(code))

		at := max(routing.Slot("a"), routing.Slot(code))
		f.cluster.BeforeStep(1, func(shard uint32) {
			f.cluster.SplitAt(shard, at)
			f.cluster.PublishTopology()
			time.Sleep(time.Minute)
		})

		time.Sleep(time.Second)
		if err := f.Flush(f.Context(), fsm.OneSlot(at)); err != nil {
			f.Fatal(err)
		}

		f.expectCounts("a", 1, 0)
		f.expectCounts(code, 1, 0)
	})
}
