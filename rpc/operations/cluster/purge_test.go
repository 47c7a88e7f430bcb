package cluster

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

func TestPurgeIsDoneOnlyIfItBeganAfterTheLatestRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		results := make(chan error)
		p := newPurger(func(context.Context, func(string)) error { return <-results })
		defer p.close()

		expect := func(serve func([]byte) ([]byte, error), want string) {
			t.Helper()
			synctest.Wait()

			status := &pb.NodePurge{}
			resp, err := serve(nil)
			if err := errors.Join(err, proto.Unmarshal(resp, status)); err != nil || status.State != want {
				t.Errorf("got state %q (error %v), want %q", status.State, err, want)
			}
		}

		expect(p.serveStatus, purgeNone)
		expect(p.serveStart, purgeRunning)
		expect(p.serveStart, purgeRunning)

		results <- nil
		expect(p.serveStatus, purgeRunning)
		results <- nil
		expect(p.serveStatus, purgeDone)

		expect(p.serveStart, purgeRunning)
		results <- errors.New("a shard has no quorum")
		expect(p.serveStatus, purgeFailed)
	})
}
