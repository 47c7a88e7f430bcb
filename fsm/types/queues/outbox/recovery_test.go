package outbox

import (
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	pb "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func TestChannelsContinueAfterRecovery(t *testing.T) {
	for name, c := range map[string]struct {
		sent, acknowledged, received uint64
		want                         []uint64
	}{
		"nothing is lost":                 {3, 1, 2, []uint64{3, 100, 101}},
		"the source lost everything":      {0, 0, 5, []uint64{100, 101}},
		"the source lost acknowledgments": {3, 1, 5, []uint64{100, 101}},
		"the target lost messages":        {4, 3, 1, []uint64{4, 100, 101}},
	} {
		t.Run(name, func(t *testing.T) {
			var got []uint64
			ops := Ops(Receiver{
				Apply: func(_ *fsm.Tx, _ uint16, m *pb.Message) error { got = append(got, m.GetCancel()); return nil },
				Cost:  func(*fsm.Tx, uint16, *pb.Message) (int, error) { return 0, nil },
			})

			typ := fsm.Type{ID: 1, Name: "outbox", Ops: append(ops, message.Command(1, "send", func(tx *fsm.Tx, m *pb.Message) (*pb.Empty, error) {
				return &pb.Empty{}, Send(tx, 0, 0, m)
			}))}

			must := func(_ any, err error) {
				t.Helper()
				if err != nil {
					t.Fatal(err)
				}
			}

			send := func(s *messagetest.Shard, first, last uint64) {
				for n := first; n <= last; n++ {
					must(messagetest.Do[pb.Empty](s, 1, &pb.Message{Kind: &pb.Message_Cancel{Cancel: n}}))
				}
			}

			lost := messagetest.New(t, typ)
			source := messagetest.New(t, typ)

			target := messagetest.New(t, typ)
			deliver := func(s *messagetest.Shard) {
				d, err := messagetest.Do[pb.Delivery](s, OpRead, &pb.Cursor{})
				must(d, err)
				at, err := messagetest.Do[pb.Cursor](target, OpDeliver, d)
				must(at, err)
				must(messagetest.Do[pb.Channel](s, OpAcknowledge, at))
			}

			send(lost, 1, c.received)
			deliver(lost)
			send(source, 1, c.sent)
			must(messagetest.Do[pb.Channel](source, OpAcknowledge, &pb.Cursor{Received: c.acknowledged}))
			source.Recoveries, target.Recoveries, got = 2, 2, nil
			send(source, 100, 101)
			deliver(source)
			deliver(source)

			want := c.want
			if len(want) == 3 { // two deliveries, and the test shard applies each entry twice
				want = slices.Concat(want[:1], want, want[1:])
			} else {
				want = slices.Concat(want, want)
			}

			if !slices.Equal(got, want) || source.Rows() != 1 {
				t.Errorf("received %v with %d rows left at the source, want %v and only the channel's row", got, source.Rows(), want)
			}
		})
	}
}
