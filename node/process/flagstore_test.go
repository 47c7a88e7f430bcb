package process_test

import (
	"strings"
	"testing"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

func TestARestartedNodeServesItsFlagsWithoutALeader(t *testing.T) {
	c := holdfasttest.Start(t, 3)
	large := strings.Repeat("x", 600_000) // needs several frames
	rest{t, c.URL(1)}.ok("PUT", "/api/v1/flags/shop/f", `{"state":"ENABLED","variants":{"on":"`+large+`","off":""},"defaultVariant":"on"}`)
	rest{t, c.URL(2)}.ok("POST", "/api/v1/flags/shop/f/kill", "")
	for _, i := range []int{2, 1, 0} {
		c.StopNode(i)
	}
	c.StartNode(2)
	stream, err := flagspb.NewFlagsClient(dial(t, c)).Watch(t.Context(), &flagspb.WatchRequest{Project: "shop"})
	if err != nil {
		t.Fatal(err)
	}
	u, err := stream.Recv()
	if err != nil || u.Revision != 2 || !u.Isolated || len(u.Items) != 1 || u.Items[0].KilledVariant != "off" || !strings.Contains(u.Items[0].Definition, large) {
		t.Errorf("got %.300v, error %v; want the killed flag at revision 2 from an isolated node", u, err)
	}
}
