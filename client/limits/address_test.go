package limits_test

import (
	"errors"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// The routing key contains the address, so the client must normalize it before it chooses the shard.
func TestAddressesAreNormalizedBeforeRouting(t *testing.T) {
	f := fake.New(t, "n1")
	l := fakeclient.Dial(f, 0).Limits()
	for _, ip := range []string{"2001:db8::1", "2001:DB8::1", "2001:db8:0::1", "2001:db8::1%eth0"} {
		_, _ = l.Check(t.Context(), limits.Request{IP: ip}) // only the requests matter here
	}

	frames := f.ReceivedFrames()
	if len(frames) < 4 {
		t.Fatalf("got %d frames, want at least 4", len(frames))
	}

	for _, frame := range frames {
		var req pb.CheckRequest
		if err := proto.Unmarshal(frame.Ops[0].Request, &req); err != nil {
			t.Fatal(err)
		}
		if req.Ip != "2001:db8::1" || frame.Shard != frames[0].Shard {
			t.Errorf("got address %q on shard %d, want 2001:db8::1 on shard %d", req.Ip, frame.Shard, frames[0].Shard)
		}
	}

	if _, err := l.Check(t.Context(), limits.Request{IP: strings.Repeat("1", 16<<20)}); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("invalid address: got %v, want ErrInvalid", err)
	}
	if n := len(f.ReceivedFrames()); n != len(frames) {
		t.Errorf("%d frames were sent for an invalid address", n-len(frames))
	}
}
