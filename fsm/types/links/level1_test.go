package links

import (
	"errors"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

const target = "https://example.com/a"

func shardAtLevel1(t *testing.T) *messagetest.Shard {
	t.Helper()
	s := messagetest.New(t, Type())
	s.Level = 1
	return s
}

func mustCreate(t *testing.T, s *messagetest.Shard, q *pb.CreateRequest) *pb.Link {
	t.Helper()
	l, err := messagetest.Do[pb.Link](s, OpCreate, q)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

func codeOf(err error) fsm.Code {
	var refusal *fsm.Error
	if errors.As(err, &refusal) {
		return refusal.Code
	}
	return fsm.OK
}

func TestLinkIsResolvedUntilDeleted(t *testing.T) {
	s := shardAtLevel1(t)
	made := mustCreate(t, s, &pb.CreateRequest{Alias: "docs", LongUrl: target})
	found, err := messagetest.Do[pb.Link](s, OpResolve, &pb.ResolveRequest{ShortCode: "docs"})
	if err != nil || !proto.Equal(found, made) || found.LongUrl != target || found.Expired {
		t.Errorf("got %v, %v; want %v", found, err, made)
	}
	if _, err := messagetest.Do[pb.DeleteResponse](s, OpDelete, &pb.DeleteRequest{ShortCode: "docs"}); err != nil {
		t.Error(err)
	}
	if _, err := messagetest.Do[pb.Link](s, OpResolve, &pb.ResolveRequest{ShortCode: "docs"}); codeOf(err) != fsm.NotFound {
		t.Errorf("resolve after delete: got error %v, want NotFound", err)
	}
	if _, err := messagetest.Do[pb.DeleteResponse](s, OpDelete, &pb.DeleteRequest{ShortCode: "docs"}); codeOf(err) != fsm.NotFound {
		t.Errorf("second delete: got error %v, want NotFound", err)
	}
	if n := s.Rows(); n != 0 {
		t.Errorf("%d rows are left, want 0", n)
	}
}

func TestCodeCannotBeTakenTwice(t *testing.T) {
	s := shardAtLevel1(t)
	mustCreate(t, s, &pb.CreateRequest{Alias: "docs", LongUrl: target})
	if _, err := messagetest.Do[pb.Link](s, OpCreate, &pb.CreateRequest{Alias: "docs", LongUrl: "https://example.org"}); codeOf(err) != fsm.Conflict {
		t.Errorf("second link with the same code: got error %v, want Conflict", err)
	}
	if l, err := messagetest.Do[pb.Link](s, OpResolve, &pb.ResolveRequest{ShortCode: "docs"}); err != nil || l.LongUrl != target {
		t.Errorf("the first link changed: %v, %v", l, err)
	}
}

func TestExpiredLinkIsMarkedAndLaterDeleted(t *testing.T) {
	s := shardAtLevel1(t)
	end := s.Now + 60_000
	mustCreate(t, s, &pb.CreateRequest{Alias: "sale", LongUrl: target, ExpiresAt: timestamp(end)})
	for _, tt := range []struct {
		at      fsm.Time
		expired bool
		code    fsm.Code
		rows    int
	}{
		{end - 1, false, fsm.OK, 1},
		{end, true, fsm.OK, 1},
		{end + kept - 1, true, fsm.OK, 1}, // its code cannot be reused yet
		{end + kept, false, fsm.NotFound, 0},
	} {
		s.Now = tt.at
		s.Sweep()
		l, err := messagetest.Do[pb.Link](s, OpResolve, &pb.ResolveRequest{ShortCode: "sale"})
		if codeOf(err) != tt.code || l.GetExpired() != tt.expired || s.Rows() != tt.rows {
			t.Errorf("%d ms after its expiry: %v, %v, %d rows; want expired %v, code %v, %d rows", tt.at-end, l, err, s.Rows(), tt.expired, tt.code, tt.rows)
		}
	}
}

// An expiry in the distant past ends a link now. It does not remove the link.
func TestALinkWithAnOldExpiryIsKeptFor30Days(t *testing.T) {
	s := shardAtLevel1(t)
	mustCreate(t, s, &pb.CreateRequest{Alias: "made", LongUrl: target, ExpiresAt: &timestamppb.Timestamp{Seconds: -1}})
	mustCreate(t, s, &pb.CreateRequest{Alias: "changed", LongUrl: target})
	if _, err := messagetest.Do[pb.Link](s, OpUpdate, &pb.UpdateRequest{ShortCode: "changed", ExpiresAt: &timestamppb.Timestamp{Seconds: -kept / 1000}}); err != nil {
		t.Fatal(err)
	}
	begin := s.Now
	for _, tt := range []struct {
		at   fsm.Time
		code fsm.Code
		rows int
	}{{begin, fsm.OK, 2}, {begin + kept - 1, fsm.OK, 2}, {begin + kept, fsm.NotFound, 0}} {
		s.Now = tt.at
		s.Sweep()
		for _, code := range []string{"made", "changed"} {
			l, err := messagetest.Do[pb.Link](s, OpResolve, &pb.ResolveRequest{ShortCode: code})
			if codeOf(err) != tt.code || l.GetExpired() != (tt.code == fsm.OK) || s.Rows() != tt.rows {
				t.Errorf("%s after %d ms: %v, %v, %d rows; want code %v, %d rows", code, tt.at-begin, l, err, s.Rows(), tt.code, tt.rows)
			}
		}
	}
}

func TestMovingExpiryLeavesNoIndexEntries(t *testing.T) {
	s := shardAtLevel1(t)
	begin := s.Now
	mustCreate(t, s, &pb.CreateRequest{Alias: "sale", LongUrl: target, ExpiresAt: timestamp(begin + 1000)})
	for _, tt := range []struct {
		end      fsm.Time
		expiries int
	}{{begin + 2000, 1}, {begin + 3000, 1}, {begin + 3000, 1}, {begin + 500, 2}, {begin + 9000, 2}} {
		if _, err := messagetest.Do[pb.Link](s, OpUpdate, &pb.UpdateRequest{ShortCode: "sale", ExpiresAt: timestamp(tt.end)}); err != nil {
			t.Fatal(err)
		}
		if n := s.Expiries(); n != tt.expiries {
			t.Errorf("moved to %d ms: %d entries in the expiry index, want %d", tt.end-begin, n, tt.expiries)
		}
	}
	for i, at := range []fsm.Time{begin + 8999 + kept, begin + 9000 + kept} {
		s.Now = at
		s.Sweep()
		if s.Rows() != 1-i {
			t.Errorf("after %d ms: %d rows, want %d", at-begin, s.Rows(), 1-i)
		}
	}
	if n := s.Expiries(); n != 0 {
		t.Errorf("%d entries are left in the expiry index", n)
	}
}

func TestUpdateChangesOnlyTheGivenFields(t *testing.T) {
	s := shardAtLevel1(t)
	end := timestamp(s.Now + 60_000)
	made := mustCreate(t, s, &pb.CreateRequest{Alias: "docs", LongUrl: target})
	for _, tt := range []struct {
		name string
		q    *pb.UpdateRequest
		url  string
		end  *timestamppb.Timestamp
	}{
		{"the expiry", &pb.UpdateRequest{ExpiresAt: end}, target, end},
		{"the URL", &pb.UpdateRequest{LongUrl: proto.String("https://example.org")}, "https://example.org", end},
		{"no expiry", &pb.UpdateRequest{Permanent: true}, "https://example.org", nil},
	} {
		s.Now++
		tt.q.ShortCode = "docs"
		l, err := messagetest.Do[pb.Link](s, OpUpdate, tt.q)
		if err != nil || l.LongUrl != tt.url || !proto.Equal(l.ExpiresAt, tt.end) || !proto.Equal(l.CreatedAt, made.CreatedAt) || !proto.Equal(l.UpdatedAt, timestamp(s.Now)) {
			t.Errorf("%s: %v, %v", tt.name, l, err)
		}
	}
	s.Now += 2 * kept
	s.Sweep()
	if s.Rows() != 1 {
		t.Error("a link without an expiry was deleted")
	}
	if _, err := messagetest.Do[pb.Link](s, OpUpdate, &pb.UpdateRequest{ShortCode: "none"}); codeOf(err) != fsm.NotFound {
		t.Errorf("unknown link: got error %v, want NotFound", err)
	}
}

func TestEncodingsDoNotChange(t *testing.T) {
	at := &timestamppb.Timestamp{Seconds: 1_700_000_000, Nanos: 5e6}
	messagetest.Golden(t, "create", &pb.CreateRequest{Alias: "docs", LongUrl: target, ExpiresAt: at})
	messagetest.Golden(t, "update", &pb.UpdateRequest{ShortCode: "docs", LongUrl: proto.String(target), ExpiresAt: at, Permanent: true})
	messagetest.Golden(t, "delete", &pb.DeleteRequest{ShortCode: "docs"})
	messagetest.Golden(t, "resolve", &pb.ResolveRequest{ShortCode: "docs"})
	messagetest.Golden(t, "link", &pb.Link{ShortCode: "docs", LongUrl: target, CreatedAt: at, UpdatedAt: at, ExpiresAt: at, Expired: true, ShortUrl: "http://h/docs"})
}
