package beanstalk

import (
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const denied = string(errDenied)

func TestReadOnlyKeyCannotModifyJobs(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		c := fx.dial()
		held := c.put(0, 0, 60)
		id := c.put(1, 0, 60)
		c.do("reserve", reservedReply(held))
		fx.caller.Store(servetest.Principal(t, "reader", "read"))

		for _, command := range []string{
			"put 0 0 1 1\r\nx", "reserve", "reserve-with-timeout 0", "reserve-job " + id, "delete " + id, "kick-job " + id, "kick 1",
			"pause-tube default 1", "delete " + held, "release " + held + " 0 0", "bury " + held + " 0", "touch " + held,
		} {
			c.do(command, denied)
		}

		c.wantLines("stats", "current-jobs-ready: 1", "current-jobs-reserved: 1")
		fx.caller.Store(nil)

		for _, command := range []string{"peek " + id, "peek-ready", "stats", "stats-job " + id, "stats-tube default", "list-tubes"} {
			c.do(command, denied)
		}
	})
}

func TestSenderCanOnlyPut(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		fx.caller.Store(servetest.Principal(t, "producer", "send:queues:mail"))
		c := fx.dial()
		c.do("put 0 0 1 1\r\nx", denied)
		c.do("use mail", "USING mail")
		c.do("watch mail", "WATCHING 2")
		id := c.put(0, 0, 60)

		for _, command := range []string{"peek ", "stats-job ", "delete ", "reserve-job ", "kick-job "} {
			c.do(command+id, denied)
		}
		for _, command := range []string{"reserve", "peek-ready", "stats", "stats-tube mail", "list-tubes", "kick 1", "pause-tube mail 1"} {
			c.do(command, denied)
		}
	})
}

func TestConsumerCanChangeOnlyTheJobsThatItHasReserved(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		id := fx.dial().put(0, 0, 60)
		fx.caller.Store(servetest.Principal(t, "worker", "consume:queues:default"))
		c := fx.dial()
		c.do("put 0 0 1 1\r\nx", denied)
		c.do("delete "+id, denied)

		c.do("reserve", reservedReply(id))
		c.do("touch "+id, "TOUCHED")
		c.do("delete "+id, "DELETED")
	})
}

func TestTenantSeesOnlyItsTubes(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		c := fx.dial()
		c.put(0, 0, 60)
		c.do("use bank", "USING bank")

		foreign := c.put(0, 0, 60)
		fx.caller.Store(servetest.Principal(t, "shop", "write:queues:shop/*"))

		for _, command := range []string{"peek ", "stats-job ", "delete ", "reserve-job ", "kick-job "} {
			c.do(command+foreign, "NOT_FOUND")
		}

		for _, command := range []string{"put 0 0 1 1\r\nx", "peek-ready", "stats-tube bank", "reserve"} {
			c.do(command, denied)
		}

		c.do("use shop/mail", "USING shop/mail")
		own := c.put(9, 0, 60)
		c.wantLines("stats", "current-jobs-ready: 1")

		c.send("list-tubes")
		if got := c.read(); strings.Contains(got, "bank") || !strings.Contains(got, "shop/mail") {
			t.Errorf("list-tubes: got %q, want shop/mail but not bank", got)
		}

		c.do("kick 1", denied)
		c.do("pause-tube shop/mail 1", denied)
		c.do("watch shop/mail", "WATCHING 2")
		c.do("reserve", reservedReply(own))
		c.send("reserve")
		c.wantNoReply(time.Second)
	})
}

func TestReserveEndsWhenKeyIsRevoked(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		p := servetest.Principal(t, "worker", "write")
		p.Valid = func() bool { return fx.caller.Load() != nil }
		fx.caller.Store(p)

		c := fx.dial()
		c.send("reserve")
		c.wantNoReply(5 * time.Second)
		fx.caller.Store(nil)
		time.Sleep(time.Second)
		c.expect(denied)
	})
}
