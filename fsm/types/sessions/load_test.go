package sessions

import (
	"maps"
	"math/rand/v2"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

func TestMovedSessionsKeepTheirCountsAndNotices(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		helper := newShard(t)
		random := rand.New(rand.NewPCG(1, 1))
		receivers := protoRequest{&pb.Subscriptions{Version: 2, List: []*pb.Subscription{{Receiver: 1, Reasons: 1 << Evicted, MaxBacklog: 100}}}}

		live := make(map[UserKey]Key)
		evicted := make(map[Key]int)
		return func(c messagetest.Cluster) {
			for _, s := range c {
				s.Call(OpSubscribe, receivers.Append(nil))
			}

			for range 8 {
				user := NewUserKey(uint16(random.IntN(12)*5500), "ann")
				req := helper.request("", func(c *CreateRequest) { c.User, c.MaxSessions, c.Evict, c.Attributes = user, 1, true, []byte("a") })
				if old, ok := live[user]; ok {
					evicted[old] = 1
				}

				s := c.ShardAt(user.Slot())
				live[user] = must[CreateResult](helper, s.Call(OpCreate, req.Append(nil))).Session
				s.Call(OpSave, (&SaveRequest{Token: Hash{user[0], user[1]}, Until: s.Now + 1000}).Append(nil))
			}

			var got [3]uint64
			noticed := make(map[Key]int)
			for _, s := range c {
				n := must[Counts](helper, s.Call(OpCounts, nil))
				got = [3]uint64{got[0] + n.Active[Web], got[1] + n.Ended[Evicted], got[2] + n.Created[Web]}
				batch, err := messagetest.Do[pb.NoticeBatch](s, OpNotices, &pb.QueueName{Receiver: 1})
				if err != nil {
					t.Fatal(err)
				}

				for _, notice := range batch.Notices {
					noticed[DecodeKey(notice.Session)]++
				}
			}

			if want := [3]uint64{uint64(len(live)), uint64(len(evicted)), uint64(len(live) + len(evicted))}; got != want {
				t.Errorf("got %v active, evicted and created sessions, want %v", got, want)
			}
			if !maps.Equal(noticed, evicted) {
				t.Errorf("got notices for %v, want %v", noticed, evicted)
			}

			later := c.Restore(1)
			later[0].Call(OpSubscribe, protoRequest{&pb.Subscriptions{Version: 3}}.Append(nil))
			later.Advance(fsm.Time(MaxLife))
			if rows := later.Advance(fsm.Time(MaxLife)); rows != 2 {
				t.Errorf("%d rows never expire, want only the counts and the list of outboxes", rows)
			}
		}
	})
}
