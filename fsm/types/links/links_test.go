package links

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

// must executes an operation that must succeed.
func must[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](t *testing.T, s *messagetest.Shard, op uint8, req PQ) PR {
	t.Helper()
	resp, err := messagetest.Do[R, PR](s, op, req)
	if err != nil {
		t.Fatalf("operation %d with %v: %v", op, req, err)
	}
	return resp
}

func mustInsert(t *testing.T, s *messagetest.Shard, l *pb.Link) *pb.Link {
	t.Helper()
	l.LongUrl = target
	return must[pb.Outcome](t, s, OpInsert, &pb.Insert{Link: l}).Link
}

func TestAdmitCountsOnlyAllowedClicks(t *testing.T) {
	s := messagetest.New(t, Type())
	for code, tt := range map[string]struct {
		link *pb.Link
		want uint32
	}{
		"limited":        {&pb.Link{MaxClicks: new(uint32(2))}, 2},
		"off":            {&pb.Link{Active: new(false)}, 0},
		"taken down":     {&pb.Link{TakedownReason: "spam"}, 0},
		"expired":        {&pb.Link{ExpiresAt: timestamp(s.Now)}, 0},
		"other password": {&pb.Link{Private: &pb.Private{PasswordHash: "new"}}, 0},
	} {
		tt.link.ShortCode = code
		mustInsert(t, s, tt.link)

		for i := range uint32(4) {
			out := must[pb.Outcome](t, s, OpAdmit, &pb.Admit{Address: &pb.Address{Code: code}})
			if out.Counted != (i < tt.want) || out.Link.Clicks != min(i+1, tt.want) {
				t.Errorf("%s, click %d: got %v, want the first %d counted", code, i+1, out, tt.want)
			}
		}
	}
}

func TestFencedRenameCannotCommit(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	c := &pb.Claim{Code: "new", Pointer: &pb.Pointer{Ref: ref}}

	must[pb.Outcome](t, s, OpClaim, c)
	if out := must[pb.Outcome](t, s, OpFence, c); out.Link != nil {
		t.Errorf("fence before the commit: got link %v, want none", out.Link)
	}

	commit := &pb.Edit{Address: &pb.Address{Code: "old", Ref: ref}, Update: &pb.UpdateRequest{Alias: new("new")}}
	if _, err := messagetest.Do[pb.Outcome](s, OpEdit, commit); codeOf(err) != fsm.Conflict {
		t.Errorf("commit after the fence: got error %v, want Conflict", err)
	}
}

func TestStaleReleaseKeepsNewerPointer(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	must[pb.Outcome](t, s, OpClaim, &pb.Claim{Code: "new", Pointer: &pb.Pointer{Ref: ref, Epoch: 1}})

	must[pb.Outcome](t, s, OpRelease, &pb.Claim{Code: "new", Pointer: &pb.Pointer{Ref: ref}})
	if out := must[pb.Outcome](t, s, OpLookup, &pb.Address{Code: "new"}); out.Pointer.GetEpoch() != 1 {
		t.Errorf("got %v, want the pointer of epoch 1", out)
	}
}

func TestLinksPastRetentionAreRemovedFromIndex(t *testing.T) {
	s := messagetest.New(t, Type())
	for _, code := range []string{"swept", "replaced"} {
		mustInsert(t, s, &pb.Link{ShortCode: code, UserId: "ann", ExpiresAt: timestamp(s.Now)})
	}

	s.Now += expiredRetention
	mustInsert(t, s, &pb.Link{ShortCode: "replaced"})
	s.Sweep()

	for user, want := range map[string]int{"ann": 0, "": 1} {
		if page := must[pb.Scanned](t, s, OpScan, &pb.Scan{UserId: user, Limit: 9}); len(page.Links) != want || int(page.Total) != want {
			t.Errorf("user %q: got %v, want %d links", user, page, want)
		}
	}
}

func TestInheritedLinksAreIndexedOnce(t *testing.T) {
	s := messagetest.New(t, Type())
	for _, code := range []string{"kept", "edited", "removed"} {
		putInheritedLink(s, code)
	}

	must[pb.Outcome](t, s, OpEdit, &pb.Edit{Address: &pb.Address{Code: "edited"}, Update: &pb.UpdateRequest{Tags: []string{"a"}}})
	must[pb.Outcome](t, s, OpRemove, &pb.Address{Code: "removed"})
	if page := must[pb.Scanned](t, s, OpScan, &pb.Scan{Limit: 9}); !page.Backfill {
		t.Errorf("before the backfill: got %v, want Backfill set", page)
	}

	must[pb.Head](t, s, OpBackfill, &pb.Backfill{})
	mustInsert(t, s, &pb.Link{ShortCode: "late", LongUrl: target})
	if page := must[pb.Scanned](t, s, OpScan, &pb.Scan{Limit: 9}); len(page.Links) != 3 || page.Total != 3 {
		t.Errorf("got %v, want kept, edited and late", page)
	}
}

func TestChangesReportsLostAfterRingWraps(t *testing.T) {
	s := messagetest.New(t, Type())
	for i := range 3 {
		mustInsert(t, s, &pb.Link{ShortCode: fmt.Sprint(i)})
	}

	for i := range ChangesKept + 1 {
		must[pb.Outcome](t, s, OpEdit, &pb.Edit{Address: &pb.Address{Code: fmt.Sprint(i % 3)}})
	}

	if resp := must[pb.Changes](t, s, OpChanges, &pb.ChangesQuery{}); !resp.Lost {
		t.Errorf("since 0: got %d changes, want them reported as lost", len(resp.Changed))
	}

	resp := must[pb.Changes](t, s, OpChanges, &pb.ChangesQuery{Since: 1})
	if resp.Lost || len(resp.Changed) != ChangesKept {
		t.Fatalf("since 1: got %d changes, want %d", len(resp.Changed), ChangesKept)
	}

	for i, a := range resp.Changed {
		if want := fmt.Sprint((i + 1) % 3); a.Code != want {
			t.Fatalf("change %d: got %q, want %q", i+2, a.Code, want)
		}
	}
}

func TestEncodingsDoNotChange(t *testing.T) {
	at := timestamp(1_700_000_000_005)
	ref := &pb.Ref{Domain: "go.example", FirstCode: "old", Id: 7}
	a := &pb.Address{Domain: "go.example", Code: "new", Ref: ref}
	pointer := &pb.Pointer{Ref: ref, Epoch: 2}

	rules := []*pb.Rule{{Device: "ios", Country: "CH", Language: "de", LongUrl: target}}
	utm := &pb.UTM{Source: "s", Medium: "m", Campaign: "c", Term: "t", Content: "o"}
	l := &pb.Link{
		ShortCode: "new", LongUrl: target, CreatedAt: at, Domain: "go.example", UserId: "ann", Title: "T", Tags: []string{"a"},
		RedirectStatus: 307, MaxClicks: new(uint32(5)), Clicks: 3, Active: new(false), Rules: rules, ForwardQuery: true, Utm: utm,
		TakedownReason: "spam", Private: &pb.Private{Id: 7, FirstCode: "old", Epoch: 2, PasswordHash: "h", RawUrl: true, Pointer: pointer},
	}

	update := &pb.UpdateRequest{
		Alias: new("n"), UserId: new("bob"), Title: new("T"), Tags: []string{"a"}, RedirectStatus: new(uint32(301)),
		MaxClicks: new(uint32(5)), Active: new(true), Rules: rules, ForwardQuery: new(true), Utm: utm, Clear: []string{"password"},
	}

	messagetest.Golden(t, "insert", &pb.Insert{Link: l, Drawn: []string{"x"}, Reuse: true})
	messagetest.Golden(t, "edit", &pb.Edit{Address: a, Update: update, PasswordHash: new("h"), TakedownReason: new("r"), Epoch: 2})
	messagetest.Golden(t, "claim", &pb.Claim{Code: "new", Pointer: pointer})
	messagetest.Golden(t, "admit", &pb.Admit{Address: a, PasswordHash: "h"})
	messagetest.Golden(t, "erase", &pb.Erase{UserId: "ann"})
	messagetest.Golden(t, "erased", &pb.Erased{Deleted: 2, More: true, Renamed: []*pb.Address{a}})
	messagetest.Golden(t, "outcome", &pb.Outcome{Link: &pb.Link{}, Pointer: pointer, Revision: 4, Counted: true})
	messagetest.Golden(t, "head", &pb.Head{LastId: 7, Revision: 4, Backfill: true, IndexedTo: []byte("x")})
	messagetest.Golden(t, "count", &pb.Count{Links: 3})
	messagetest.Golden(t, "index_key", &pb.Scan{After: indexKey(ReuseTerm(&pb.Link{LongUrl: target, Rules: rules, Utm: utm}), Position(l))})
}
