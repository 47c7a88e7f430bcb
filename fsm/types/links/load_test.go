package links

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// scanAll returns the number of links that a search finds, and the total that it reports.
func scanAll(t *testing.T, c messagetest.Cluster, user string) (found int, total uint32) {
	t.Helper()
	for _, s := range c {
		must[pb.Head](t, s, OpBackfill, &pb.Backfill{})
		resp := must[pb.Scanned](t, s, OpScan, &pb.Scan{UserId: user, Limit: 100})
		found += len(resp.Links)
		total += resp.Total
	}
	return found, total
}

func TestMovedLinksKeepTheirClicksAndIndex(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		random := rand.New(rand.NewPCG(1, 1))
		live := make(map[string]*pb.Link)
		used := make(map[string]bool)
		return func(c messagetest.Cluster) {
			c[0].HasCalendarRows = true // statistics are tied to the hours of their clicks
			for _, l := range live {
				checkClickSums(t, c.ShardAt(homeSlot(l)), RefOf(l), clickSums{Link: l.Clicks, AllTime: l.Clicks, InHours: l.Clicks})
			}

			for range 50 {
				code := fmt.Sprint("c", random.IntN(16))
				switch s, l, action := c.ShardAt(routing.Slot(code)), live[code], random.IntN(4); {
				case l == nil:
					l = mustInsert(t, s, &pb.Link{ShortCode: code, UserId: fmt.Sprint(action % 2), Domain: strings.Repeat("d", action)})
					if used[refKey(RefOf(l))] {
						t.Fatalf("new link has ref %v, want one that was never used", RefOf(l))
					}
					live[code], used[refKey(RefOf(l))] = l, true
				case action == 0:
					must[pb.Outcome](t, s, OpRemove, &pb.Address{Code: l.ShortCode, Ref: RefOf(l)})
					delete(live, code)
				case action == 1:
					live[code] = must[pb.Outcome](t, s, OpEdit, &pb.Edit{
						Address: &pb.Address{Code: l.ShortCode, Ref: RefOf(l)}, Epoch: l.Private.Epoch, Update: &pb.UpdateRequest{Alias: new(l.ShortCode + "x")},
					}).Link
				default:
					recordHourlyClicks(t, s, RefOf(l), 3, make([]uint32, maxRecentBytes/2)...) // large enough to be rolled up
					l.Clicks += 3
				}
			}

			want := map[string]int{"": len(live)}
			for _, l := range live {
				want[l.UserId]++
			}

			for user, n := range want {
				if found, total := scanAll(t, c, user); found != n || int(total) != n {
					t.Errorf("user %q: found %d of %d links, want %d", user, found, total, n)
				}
			}

			later := c.Restore(3)
			later.Advance(200 * dayMillis)

			left := 0
			for _, s := range later {
				left += strings.Count(s.Dump(), "\n\"s") + strings.Count(s.Dump(), "\n\"m")
			}

			for _, l := range live {
				left -= int(min(l.Clicks, 1))
			}

			if left != 0 {
				t.Errorf("after the retention: got %d statistics rows other than the all-time totals, want 0", left)
			}
		}
	})
}

func TestLoadedInheritedLinksAreIndexed(t *testing.T) {
	s := messagetest.New(t, Type())
	for i := range 10 {
		putInheritedLink(s, fmt.Sprint(i))
	}

	if found, total := scanAll(t, messagetest.Cluster{s}.Restore(3), ""); found != 10 || total != 10 {
		t.Errorf("found %d of %d links, want 10", found, total)
	}
}
