package beanstalk

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestDisconnectReleasesJobsAndUsesAttemptExceptOnShutdown(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		id := fx.enqueue(&pb.NewTask{MaxAttempts: new(uint32(6))})
		for _, endLease := range []func(*client){
			func(c *client) { _ = c.Close() },
			func(c *client) { c.do("quit", "EOF") },
			func(c *client) { c.send("put 1 0 1 100"); _ = c.Close() },
			func(c *client) { c.send("reserve"); _ = c.Close() },
			func(c *client) {
				c.send("reserve\r\nlist-tube-used")
				_ = c.out.Close()
				c.expect("TIMED_OUT")
				c.expect("USING default")
				c.expect("EOF")
			},
			func(c *client) { c.send("reserve"); fx.server.Close(t.Context()); c.expect("EOF") },
		} {
			c := fx.dial()
			c.do("reserve", reservedReply(id))
			endLease(c)
			fx.wantState(id, "ready")
		}

		if task, err := fx.tasks.GetTask(t.Context(), &pb.TaskRequest{TaskId: id}); err != nil || task.Attempt != 5 {
			t.Errorf("got %v, %v; want 5 used attempts", task, err)
		}
	})
}

func TestJobIsBuriedAfterRepeatedWorkerDisconnects(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		id := fx.dial().put(0, 0, 60)
		for range 25 {
			fx.wantState(id, "ready")
			c := fx.dial()
			c.do("reserve", reservedReply(id))
			_ = c.Close()
		}

		fx.wantState(id, "dead")
	})
}

func TestDisconnectDoesNotReleaseOtherConnectionsLease(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		first := fx.dial()
		second := fx.dial()
		id := first.put(1, 0, 5)
		first.do("reserve", reservedReply(id))
		time.Sleep(5 * time.Second)
		second.do("reserve", reservedReply(id))
		first.do("quit", "EOF")
		second.do("touch "+id, "TOUCHED")
	})
}

func TestFailedReleaseIsRetried(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(1, 0, 60)
		c.do("reserve", reservedReply(id))
		fx.cluster.ShardForKey(defaultTube).FailNext(servetest.Lost)
		c.do("quit", "EOF")
		fx.wantState(id, "ready")
	})
}

func TestCloseDoesNotWaitForClientsOrShardsThatHang(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		c := fx.dial()
		c.put(1, 0, 60)
		c.send("reserve") // the reply is never read
		fx.cluster.ShardForKey(defaultTube).Leaderless.Store(true)

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		start := time.Now()
		fx.server.Close(ctx)
		if took := time.Since(start); took > time.Second {
			t.Errorf("Close took %v, want at most 1s", took)
		}
	})
}

func TestRepliesDistinguishRejectionFromUnknownOutcome(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		fx.cluster.ShardForKey(defaultTube).FailNext(servetest.Rejected)
		c.do("put 1 0 1 1\r\nx", "OUT_OF_MEMORY")
		fx.cluster.ShardForKey(defaultTube).FailNext(servetest.ResponseLost)
		c.do("put 1 0 1 1\r\nx", "INTERNAL_ERROR")
		c.wantLines("stats-tube default", "total-jobs: 1")
	})
}

func TestReserveWaitsThroughOutage(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(1, 0, 600)
		fx.cluster.ShardForKey(defaultTube).Leaderless.Store(true)
		c.send("reserve")
		c.wantNoReply(time.Minute)
		fx.cluster.ShardForKey(defaultTube).Leaderless.Store(false)
		time.Sleep(25 * time.Second)
		c.expect(reservedReply(id))
	})
}

func TestMalformedInputLeavesConnectionUsable(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		c.do(strings.Repeat("x", 100_000), "BAD_FORMAT")
		c.do("put 1 0 1 65536\r\n"+strings.Repeat("x", 65536), "JOB_TOO_BIG")
		c.do("put 1 0 1 1\r\nxyz", "EXPECTED_CRLF")
		c.expect("UNKNOWN_COMMAND")
		c.do("use -x", "BAD_FORMAT")
		c.do("peek 18446744073709551615", "NOT_FOUND")
		c.do("peek 0", "NOT_FOUND")
		c.do("ignore default", "NOT_IGNORED")
	})
}

func TestConnectionsWatchesAndReservationsAreLimited(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		for range testConnections - 1 {
			fx.dial()
		}

		fx.dial().expect("EOF")
		for range maxReserved {
			c.do("reserve", reservedReply(c.put(1, 0, 60)))
		}

		c.do("reserve", "OUT_OF_MEMORY")
		for n := 2; n <= maxWatched; n++ {
			c.do(fmt.Sprint("watch t", n), fmt.Sprint("WATCHING ", n))
		}

		c.do("watch more", "OUT_OF_MEMORY")
		c.do("quit", "EOF")
		fx.dial().wantLines("stats", "current-jobs-ready: 1000", "current-workers: 0")
	})
}

func TestLargeBodiesShareMemoryBudgetAndTimeOut(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		free, _ := fx.server.reserveMemory(transferMemory - 6000)
		defer free()

		c := fx.dial()
		slow := fx.dial()
		body := strings.Repeat("x", 5000)
		c.send("put 1 0 600 5000\r\n" + body)

		id := strings.TrimPrefix(c.read(), "INSERTED ")
		slow.send("put 1 0 600 5000")
		c.do("put 1 0 600 5000\r\n"+body, "OUT_OF_MEMORY")
		c.do("reserve", "OUT_OF_MEMORY")
		time.Sleep(transferTimeout)
		slow.expect("EOF")
		c.do("reserve", "RESERVED "+id+" 5000\r\n"+body)
	})
}
