package links

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// splittingCluster is a cluster whose shards split before a chosen step of a request (see Cluster.SplitBefore).
type splittingCluster struct {
	*servetest.Cluster
	pb.LinksClient
	step  int  // the step of the request before which the shards split
	fired bool // the request reached that step
}

// splitAtEachStep runs test repeatedly, splitting the shards before step 1, 2, ... of the request that test passes to
// callDuringSplit. The last run has no split.
func splitAtEachStep(t *testing.T, test func(*testing.T, *splittingCluster)) {
	t.Helper()
	for s := (&splittingCluster{step: 1, fired: true}); s.fired && !t.Failed(); s.step++ {
		inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
			s.Cluster = c
			s.LinksClient = client
			test(t, s)
		})
	}
}

// callDuringSplit sends a request, splits the shards before its step s.step, and returns the response.
func callDuringSplit[R any](t *testing.T, s *splittingCluster, request func(context.Context) (R, error)) R {
	t.Helper()
	fired := s.SplitBefore(s.step)

	resp, err := request(withIdempotencyKey(t.Context(), "key"))
	if s.fired = fired(); err != nil {
		t.Fatalf("split before step %d: %v", s.step, err)
	}

	s.BeforeStep(1, func(uint32) {})
	return resp
}

// checkRetryAfterSplit sends a request with callDuringSplit and then splits all shards again. A retry must get the same
// response, with both the old and the new topology.
func checkRetryAfterSplit[R proto.Message](t *testing.T, s *splittingCluster, request func(context.Context) (R, error)) {
	t.Helper()
	want := callDuringSplit(t, s, request)
	s.SplitAll()
	s.SetTopology(s.InitialTopology)

	for range 2 {
		if got, err := request(withIdempotencyKey(t.Context(), "key")); err != nil || !proto.Equal(got, want) {
			t.Fatalf("split before step %d: the retry got %v, %v; want %v", s.step, got, err, want)
		}
		s.PublishTopology()
	}
}

func (s *splittingCluster) wantLinks(t *testing.T, want int) {
	t.Helper()
	if got := totalLinks(t, s); got != want {
		t.Errorf("split before step %d: got %d links, want %d", s.step, got, want)
	}
}

// codeNear returns a code whose slot is in [first, first+256).
func codeNear(first uint16) string {
	for i := 0; ; i++ {
		if code := fmt.Sprint("code", i); routing.Slot(code)-first < 256 {
			return code
		}
	}
}

// lowerHalf and upperHalf are slots in the lower and the upper half of shard 1's slot range.
const lowerHalf, upperHalf = 0, 15_000

func TestCreationTakesEffectOnceAcrossSplits(t *testing.T) {
	batch := &pb.CreateBatchRequest{Links: []*pb.CreateRequest{{LongUrl: longURL, Alias: codeNear(upperHalf)}}}
	for i := range 8 {
		batch.Links = append(batch.Links, &pb.CreateRequest{LongUrl: fmt.Sprint(longURL, i), Reuse: i%2 == 0})
	}

	splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
		checkRetryAfterSplit(t, s, func(ctx context.Context) (*pb.CreateBatchResponse, error) {
			return s.CreateBatch(ctx, proto.CloneOf(batch))
		})
		s.wantLinks(t, len(batch.Links))
	})
}

func TestFramesCreateOnceAcrossSplits(t *testing.T) {
	f := &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1}
	for _, alias := range []string{"", "", "", "", codeNear(lowerHalf), codeNear(upperHalf)} {
		body, _ := proto.Marshal(&pb.CreateRequest{LongUrl: longURL, Alias: alias})
		f.Ops = append(f.Ops, servetest.Packed(&corepb.Op{Type: links.TypeID, Method: frameCreate, Request: body})...)
	}

	splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
		checkRetryAfterSplit(t, s, func(context.Context) (*pb.SearchResponse, error) {
			made := new(pb.SearchResponse)
			for _, r := range s.Frames(f)[0].Results {
				l := new(pb.Link)
				if l.UnmarshalVT(r.Response) != nil || l.ShortCode == "" {
					return nil, fmt.Errorf("got %v, want a link", r)
				}
				made.Links = append(made.Links, l)
			}
			return made, nil
		})

		s.wantLinks(t, 6)
	})
}

func TestRetryKeepsCodeAcrossSplitsWhenCodesAreScarce(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		var fill []fsm.Call
		for _, a := range codeAlphabet {
			for _, b := range codeAlphabet {
				if code := string(a) + string(b); c.ShardForKey(code).ID == 1 {
					fill = append(fill, shards.Call(links.OpInsert, &pb.Insert{Link: &pb.Link{ShortCode: code}}))
				}
			}
		}

		for calls := range slices.Chunk(fill, fsm.MaxOps) {
			if _, err := c.Do(t.Context(), 1, calls); err != nil {
				t.Fatal(err)
			}
		}

		codes := make(map[int]string)
		for range 3 {
			for i := range 24 { // some requests start in shard 1, which has no free code
				l, err := client.Create(withIdempotencyKey(t.Context(), fmt.Sprint(i)), &pb.CreateRequest{LongUrl: longURL, CodeLength: 2})
				if first, ok := codes[i]; err != nil || (ok && l.ShortCode != first) {
					t.Fatalf("request %d: got %v, %v; want the code %q", i, l, err, first)
				}
				codes[i] = l.ShortCode
			}

			c.SplitAll()
			c.PublishTopology()
		}
	})
}

func TestConcurrentReuseCreatesOneLinkAcrossSplit(t *testing.T) {
	for i := range 16 { // repeat, because the competing request gets a random code
		inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
			req := &pb.CreateRequest{LongUrl: fmt.Sprint(longURL, i), Reuse: true}
			var rival *pb.Link
			c.BeforeStep(len(c.Shards)+1, func(uint32) {
				rival = mustCreate(t, client, proto.CloneOf(req))
				c.SplitAll()
			})

			if got := mustCreate(t, client, req); got.ShortCode != rival.GetShortCode() {
				t.Errorf("got the code %q, want %q", got.ShortCode, rival.GetShortCode())
			}
		})
	}
}

func TestRenameTakesEffectOnceAcrossSplits(t *testing.T) {
	for _, slots := range [][]uint16{{lowerHalf, upperHalf}, {upperHalf, lowerHalf}, {upperHalf, lowerHalf, 20_000}} {
		splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
			mustCreate(t, s, &pb.CreateRequest{Alias: codeNear(slots[0]), Title: "title"})
			from := codeNear(slots[len(slots)-2])
			to := codeNear(slots[len(slots)-1])
			if _, err := s.Update(t.Context(), &pb.UpdateRequest{ShortCode: codeNear(slots[0]), Alias: &from}); err != nil {
				t.Fatal(err)
			}

			checkRetryAfterSplit(t, s, func(ctx context.Context) (*pb.Link, error) {
				return s.Update(ctx, &pb.UpdateRequest{ShortCode: from, Alias: &to})
			})

			if got := titleAt(t, s, to); got != "title" {
				t.Errorf("split before step %d: the new code has the title %q", s.step, got)
			}

			mustCreate(t, s, &pb.CreateRequest{Alias: from})
		})
	}
}

func createMany(t *testing.T, client pb.LinksClient, n int) {
	t.Helper()
	for i := range n {
		mustCreate(t, client, &pb.CreateRequest{Alias: fmt.Sprint("code", i), UserId: "alice"})
	}
}

func TestPagesAreCompleteAcrossSplits(t *testing.T) {
	const n = 20
	splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
		createMany(t, s, n)
		seen := make(map[string]bool)
		listed := callDuringSplit(t, s, func(ctx context.Context) (listed int, _ error) {
			for req := (&pb.SearchRequest{UserId: "alice", PageSize: 8}); listed == 0 || req.PageToken != ""; {
				page, err := s.Search(ctx, req)
				if err != nil || page.GetTotal() != n {
					t.Fatalf("split before step %d: got a total of %d, %v; want %d", s.step, page.GetTotal(), err, n)
				}

				for _, l := range page.Links {
					seen[l.ShortCode] = true
				}

				listed += len(page.Links)
				req.PageToken = page.NextPageToken
			}
			return listed, nil
		})
		if listed != n || len(seen) != n {
			t.Errorf("split before step %d: got %d links with %d codes, want %d", s.step, listed, len(seen), n)
		}
	})
}

func TestLargeTotalsAreRecountedOnceAfterSplit(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		const n = 1200
		body, _ := proto.Marshal(&pb.CreateRequest{LongUrl: longURL})
		f := &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1}
		for range n / 4 {
			f.Ops = append(f.Ops, servetest.Packed(&corepb.Op{Type: links.TypeID, Method: frameCreate, Request: body})...)
		}

		for f.Seq = 1; f.Seq <= 4; f.Seq++ {
			c.Frames(f)
		}

		child := c.Shard(c.SplitAt(1, 500))
		for range 2 {
			if got := totalLinks(t, client); got != n || child.CommandCount(links.OpBackfill) != 1 {
				t.Errorf("got %d links after %d backfills, want %d after 1", got, child.CommandCount(links.OpBackfill), n)
			}
		}
	})
}

func TestEraseUserDeletesAllLinksAcrossSplits(t *testing.T) {
	splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
		createMany(t, s, 20)
		resp := callDuringSplit(t, s, func(ctx context.Context) (*pb.EraseUserResponse, error) {
			return s.EraseUser(ctx, &pb.EraseUserRequest{UserId: "alice"})
		})
		if resp.Deleted != 20 || resp.More {
			t.Errorf("split before step %d: got %v, want 20 deleted links", s.step, resp)
		}

		s.wantLinks(t, 0)
	})
}

func TestClickLimitAndStatisticsAreExactAcrossSplits(t *testing.T) {
	code := codeNear(upperHalf)
	splitAtEachStep(t, func(t *testing.T, s *splittingCluster) {
		mustCreate(t, s, &pb.CreateRequest{Alias: code, MaxClicks: new(uint32(2))})
		resp := callDuringSplit(t, s, func(ctx context.Context) (*pb.StatsResponse, error) {
			for i, want := range []int{http.StatusFound, http.StatusFound, http.StatusGone} {
				if got, _ := follow(s.Cluster, "/"+code); got != want {
					t.Errorf("split before step %d: visit %d got %d, want %d", s.step, i, got, want)
				}
			}
			return pb.NewStatisticsClient(s.Conn).Stats(ctx, &pb.StatsRequest{ShortCode: code})
		})
		if resp.LinkClicks != 2 || resp.Clicks != 2 {
			t.Errorf("split before step %d: got %d clicks and %d in the statistics, want 2", s.step, resp.LinkClicks, resp.Clicks)
		}
	})
}
