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

func lookUp(s *messagetest.Shard, code string) (*pb.Link, error) {
	out, err := messagetest.Do[pb.Outcome](s, OpLookup, &pb.Address{Code: code})
	return out.GetLink(), err
}

func updateLink(s *messagetest.Shard, req *pb.UpdateRequest) (*pb.Link, error) {
	out, err := messagetest.Do[pb.Outcome](s, OpEdit, &pb.Edit{Address: &pb.Address{Code: req.ShortCode}, Update: req})
	return out.GetLink(), err
}

// linkRows returns the number of stored links.
func linkRows(s *messagetest.Shard) (n int) {
	for key := range s.Store().Keys {
		if key[0] == TypeID && key[1] == prefixLink {
			n++
		}
	}
	return n
}

// putInheritedLink stores a link as an old release did: without a private part and without index entries.
func putInheritedLink(s *messagetest.Shard, code string) *pb.Link {
	l := &pb.Link{ShortCode: code, LongUrl: target, CreatedAt: timestamp(s.Now), UpdatedAt: timestamp(s.Now)}
	value, _ := l.MarshalVT()
	s.Put(string(prefixLink)+code, value)
	return l
}

func codeOf(err error) fsm.Code {
	var rejection *fsm.Error
	if errors.As(err, &rejection) {
		return rejection.Code
	}
	return fsm.OK
}

func TestLinkIsResolvedUntilDeleted(t *testing.T) {
	s := messagetest.New(t, Type())
	created := mustInsert(t, s, &pb.Link{ShortCode: "docs", LongUrl: target})
	found, err := lookUp(s, "docs")
	if err != nil || !proto.Equal(found, created) || found.LongUrl != target || found.Expired {
		t.Errorf("lookup = %v, %v; want %v", found, err, created)
	}

	if _, err := messagetest.Do[pb.Outcome](s, OpRemove, &pb.Address{Code: "docs"}); err != nil {
		t.Error(err)
	}
	if _, err := lookUp(s, "docs"); codeOf(err) != fsm.NotFound {
		t.Errorf("resolve after delete: got error %v, want NotFound", err)
	}
	if _, err := messagetest.Do[pb.Outcome](s, OpRemove, &pb.Address{Code: "docs"}); codeOf(err) != fsm.NotFound {
		t.Errorf("second delete: got error %v, want NotFound", err)
	}
	if n := linkRows(s); n != 0 {
		t.Errorf("%d rows are left, want 0", n)
	}
}

func TestCodeCannotBeTakenTwice(t *testing.T) {
	s := messagetest.New(t, Type())
	mustInsert(t, s, &pb.Link{ShortCode: "docs", LongUrl: target})
	if _, err := messagetest.Do[pb.Outcome](s, OpInsert, &pb.Insert{Link: &pb.Link{ShortCode: "docs", LongUrl: "https://example.org"}}); codeOf(err) != fsm.Conflict {
		t.Errorf("second link with the same code: got error %v, want Conflict", err)
	}

	if l, err := lookUp(s, "docs"); err != nil || l.LongUrl != target {
		t.Errorf("the first link changed: %v, %v", l, err)
	}
}

func TestExpiredLinkIsMarkedAndLaterDeleted(t *testing.T) {
	s := messagetest.New(t, Type())
	end := s.Now + 60_000
	mustInsert(t, s, &pb.Link{ShortCode: "sale", LongUrl: target, ExpiresAt: timestamp(end)})

	for _, tt := range []struct {
		at      fsm.Time
		expired bool
		code    fsm.Code
		rows    int
	}{
		{end - 1, false, fsm.OK, 1},
		{end, true, fsm.OK, 1},
		{end + expiredRetention - 1, true, fsm.OK, 1}, // its code cannot be reused yet
		{end + expiredRetention, false, fsm.NotFound, 0},
	} {
		s.Now = tt.at
		s.Sweep()
		l, err := lookUp(s, "sale")
		if codeOf(err) != tt.code || l.GetExpired() != tt.expired || linkRows(s) != tt.rows {
			t.Errorf("%d ms after its expiry: %v, %v, %d rows; want expired %v, code %v, %d rows", tt.at-end, l, err, linkRows(s), tt.expired, tt.code, tt.rows)
		}
	}
}

// An expiry in the distant past expires the link immediately, but the retention period starts at the link's last change.
func TestLinkWithPastExpiryIsRetainedFor30Days(t *testing.T) {
	s := messagetest.New(t, Type())
	mustInsert(t, s, &pb.Link{ShortCode: "made", LongUrl: target, ExpiresAt: &timestamppb.Timestamp{Seconds: -1}})
	mustInsert(t, s, &pb.Link{ShortCode: "changed", LongUrl: target})
	if _, err := updateLink(s, &pb.UpdateRequest{ShortCode: "changed", ExpiresAt: &timestamppb.Timestamp{Seconds: -expiredRetention / 1000}}); err != nil {
		t.Fatal(err)
	}

	begin := s.Now
	for _, tt := range []struct {
		at   fsm.Time
		code fsm.Code
		rows int
	}{{begin, fsm.OK, 2}, {begin + expiredRetention - 1, fsm.OK, 2}, {begin + expiredRetention, fsm.NotFound, 0}} {
		s.Now = tt.at
		s.Sweep()

		for _, code := range []string{"made", "changed"} {
			l, err := lookUp(s, code)
			if codeOf(err) != tt.code || l.GetExpired() != (tt.code == fsm.OK) || linkRows(s) != tt.rows {
				t.Errorf("%s after %d ms: %v, %v, %d rows; want code %v, %d rows", code, tt.at-begin, l, err, linkRows(s), tt.code, tt.rows)
			}
		}
	}
}

func TestChangingExpiryDoesNotLeakExpiryIndexEntries(t *testing.T) {
	s := messagetest.New(t, Type())
	begin := s.Now
	mustInsert(t, s, &pb.Link{ShortCode: "sale", LongUrl: target, ExpiresAt: timestamp(begin + 1000)})

	for _, tt := range []struct {
		end      fsm.Time
		expiries int
	}{{begin + 2000, 1}, {begin + 3000, 1}, {begin + 3000, 1}, {begin + 500, 2}, {begin + 9000, 2}} {
		if _, err := updateLink(s, &pb.UpdateRequest{ShortCode: "sale", ExpiresAt: timestamp(tt.end)}); err != nil {
			t.Fatal(err)
		}
		if n := s.Expiries(); n != tt.expiries {
			t.Errorf("moved to %d ms: %d entries in the expiry index, want %d", tt.end-begin, n, tt.expiries)
		}
	}

	for i, at := range []fsm.Time{begin + 8999 + expiredRetention, begin + 9000 + expiredRetention} {
		s.Now = at
		s.Sweep()
		if linkRows(s) != 1-i {
			t.Errorf("after %d ms: %d rows, want %d", at-begin, linkRows(s), 1-i)
		}
	}

	if n := s.Expiries(); n != 0 {
		t.Errorf("%d entries are left in the expiry index", n)
	}
}

func TestUpdateChangesOnlyGivenFields(t *testing.T) {
	s := messagetest.New(t, Type())
	end := timestamp(s.Now + 60_000)
	created := mustInsert(t, s, &pb.Link{ShortCode: "docs", LongUrl: target})
	for _, tt := range []struct {
		name string
		req  *pb.UpdateRequest
		url  string
		end  *timestamppb.Timestamp
	}{
		{"the expiry", &pb.UpdateRequest{ExpiresAt: end}, target, end},
		{"the URL", &pb.UpdateRequest{LongUrl: proto.String("https://example.org")}, "https://example.org", end},
		{"no expiry", &pb.UpdateRequest{Permanent: true}, "https://example.org", nil},
	} {
		s.Now++
		tt.req.ShortCode = "docs"
		l, err := updateLink(s, tt.req)
		if err != nil || l.LongUrl != tt.url || !proto.Equal(l.ExpiresAt, tt.end) || !proto.Equal(l.CreatedAt, created.CreatedAt) || !proto.Equal(l.UpdatedAt, timestamp(s.Now)) {
			t.Errorf("update of %s = %v, %v; want only that field and updated_at changed", tt.name, l, err)
		}
	}

	s.Now += 2 * expiredRetention
	s.Sweep()
	if linkRows(s) != 1 {
		t.Error("a link without an expiry was deleted")
	}

	if _, err := updateLink(s, &pb.UpdateRequest{ShortCode: "none"}); codeOf(err) != fsm.NotFound {
		t.Errorf("unknown link: got error %v, want NotFound", err)
	}
}

func TestEncodingsOfPlainLinksDoNotChange(t *testing.T) {
	at := &timestamppb.Timestamp{Seconds: 1_700_000_000, Nanos: 5e6}
	messagetest.Golden(t, "update", &pb.UpdateRequest{ShortCode: "docs", LongUrl: proto.String(target), ExpiresAt: at, Permanent: true})
	messagetest.Golden(t, "link", &pb.Link{ShortCode: "docs", LongUrl: target, CreatedAt: at, UpdatedAt: at, ExpiresAt: at, Expired: true, ShortUrl: "http://h/docs"})
}
