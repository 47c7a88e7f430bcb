package beanstalk

import (
	"fmt"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

func TestUnpausingTubeWakesWaitingClients(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		p := fx.dial()
		c := fx.dial()
		id := p.put(10, 0, 60)
		p.do("pause-tube default 3600", "PAUSED")
		c.send("reserve")
		c.wantNoReply(500 * time.Millisecond)
		p.do("pause-tube default 0", "PAUSED")
		c.expect(reservedReply(id))
		c.do("delete "+id, "DELETED")
	})
}

func TestTTRIsIndependentOfReserveTimeout(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		first := fx.dial()
		second := fx.dial()
		id := fx.dial().put(10, 0, 2)
		first.do("reserve-with-timeout 1", reservedReply(id))
		time.Sleep(2600 * time.Millisecond)
		second.do("reserve-with-timeout 0", reservedReply(id))
		first.do("delete "+id, "NOT_FOUND")
		second.do("delete "+id, "DELETED")
	})
}

func TestDeadlineSoonOnlyIfNothingIsReady(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		p := fx.dial()
		c := fx.dial()
		a := p.put(10, 0, 2)
		b := p.put(10, 0, 60)
		c.do("reserve", reservedReply(a))
		time.Sleep(1300 * time.Millisecond)
		c.do("reserve", reservedReply(b))
		c.do("reserve", "DEADLINE_SOON")
		c.do("delete "+a, "DELETED")
		c.do("delete "+b, "DELETED")
	})
}

func TestTouchPostponesDeadline(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(1, 0, 10)
		c.do("reserve", reservedReply(id))
		time.Sleep(5 * time.Second)
		c.do("touch "+id, "TOUCHED")
		c.wantLines("stats-job "+id, "state: reserved", "age: 5", "time-left: 10")
		c.send("reserve")
		c.wantNoReply(8900 * time.Millisecond)
		c.expect("DEADLINE_SOON")
		time.Sleep(time.Second)
		c.do("touch "+id, "NOT_FOUND")
		c.do("delete "+id, "DELETED")
	})
}

func TestJobsTimeOutAnyNumberOfTimes(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(1, 0, 0)
		for range 50 {
			c.do("reserve", reservedReply(id))
			time.Sleep(time.Second)
		}

		c.wantLines("stats-job "+id, "state: ready", "ttr: 1", "reserves: 50", "timeouts: 50")
		c.wantLines("stats", "job-timeouts: 50")
	})
}

func TestReserveWaitsForTimeoutDelayAndPause(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(1, 200, 60)
		c.send("reserve-with-timeout 100")
		fx.dial().wantLines("stats-tube default", "current-waiting: 1", "current-jobs-delayed: 1")
		c.wantNoReply(99900 * time.Millisecond)
		c.expect("TIMED_OUT")
		c.send("reserve")
		c.wantNoReply(99900 * time.Millisecond)
		c.expect(reservedReply(id))
		c.do("release "+id+" 1 0", "RELEASED")
		c.do("pause-tube default 10", "PAUSED")
		c.wantLines("stats-tube default", "pause: 10", "pause-time-left: 10")
		c.send("reserve")
		c.wantNoReply(9900 * time.Millisecond)
		c.expect(reservedReply(id))
		c.wantLines("stats-tube default", "pause: 0", "cmd-pause-tube: 1")
	})
}

func TestReserveTakesMostUrgentJobOfAllWatchedTubes(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		ids := make([]string, 6)
		for i, priority := range []int{3, 0, 5, 1, 4, 2} {
			c.do(fmt.Sprint("use t", i), fmt.Sprint("USING t", i))
			c.do(fmt.Sprint("watch t", i), fmt.Sprint("WATCHING ", i+2))
			ids[priority] = c.put(priority, 0, 60)
		}

		c.do("pause-tube t1 60", "PAUSED")
		for _, id := range ids[1:] {
			c.do("reserve", reservedReply(id))
		}
	})
}

func TestKickTakesBuriedJobsInOrderOfBurialAndThenDelayedOnes(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		a := c.put(1, 0, 60)
		b := c.put(1, 0, 60)
		for _, id := range []string{b, a} {
			c.do("reserve-job "+id, reservedReply(id))
			c.do("bury "+id+" 1", "BURIED")
		}

		for range 1100 { // more jobs than a single Raft command can kick
			c.put(1, 60, 60)
		}

		c.do("kick 1", "KICKED 1")
		c.do("peek-buried", "FOUND "+a+" 1\r\nx")
		c.do("kick 1000", "KICKED 1")
		c.do("kick 1099", "KICKED 1099")
		c.wantLines("stats-tube default", "current-jobs-urgent: 1101", "current-jobs-delayed: 1")
	})
}

func TestTubesExistWhileTheyHaveJobsOrUsers(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		var id string
		for i := range 1000 { // several pages in each shard
			c.do(fmt.Sprint("use t", i), fmt.Sprint("USING t", i))
			id = c.put(1, 0, 60)
		}

		c.do("delete "+id, "DELETED")
		c.wantLines("list-tubes", "- default", "- t0", "- t999")
		c.do("use default", "USING default")
		c.do("stats-tube t999", "NOT_FOUND")
		fx.cluster.SplitBefore(4) // split a shard while stats is paging through the tubes
		c.wantLines("stats", "current-tubes: 1000", "current-jobs-ready: 999", "total-jobs: 1000")
	})
}

func TestDeleteCompletesReservedAPITask(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		id := fx.enqueue(&pb.NewTask{MaxAttempts: new(uint32(2))})
		c.do("reserve", reservedReply(id))
		time.Sleep(30 * time.Second)
		c.do("delete "+id, "NOT_FOUND")
		time.Sleep(2 * time.Second) // wait out the retry backoff
		c.do("reserve", reservedReply(id))
		c.do("delete "+id, "DELETED")
		fx.wantState(id, "completed")
		c.do("peek "+id, "NOT_FOUND")
	})
}

func TestJobLeasedThroughAPIAppearsReserved(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		c := fx.dial()
		id := c.put(0, 0, 60)
		if resp, err := fx.tasks.Lease(t.Context(), &pb.LeaseRequest{Queue: defaultTube, WorkerId: "w"}); len(resp.GetTasks()) != 1 {
			t.Fatalf("got %v, %v; want the job", resp, err)
		}

		c.wantLines("stats-job "+id, "state: reserved")
		for _, command := range []string{"delete ", "reserve-job ", "kick-job ", "touch "} {
			c.do(command+id, "NOT_FOUND")
		}
	})
}

func TestTwoTasksOfGroupAreNeverReservedTogether(t *testing.T) {
	withServer(t, func(t *testing.T, fx *fixture) {
		c := fx.dial()
		a := fx.enqueue(&pb.NewTask{Group: "g"})
		b := fx.enqueue(&pb.NewTask{Group: "g"})
		c.do("reserve", reservedReply(a))
		c.do("reserve-job "+b, "NOT_FOUND")
		c.do("bury "+a+" 1", "BURIED")
		c.do("reserve", reservedReply(b))
		c.do("reserve-job "+a, "NOT_FOUND")

		c.do("kick 1", "KICKED 1")
		if _, err := fx.tasks.Cancel(t.Context(), &pb.TaskRequest{TaskId: b}); err != nil {
			t.Fatal(err)
		}

		c.do("reserve-with-timeout 0", "TIMED_OUT")
		c.do("delete "+b, "NOT_FOUND")
		c.do("reserve", reservedReply(a))
	})
}

func TestKickSkipsTaskWhoseUniqueKeyIsTaken(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		a := fx.enqueue(&pb.NewTask{UniqueKey: "k"})
		b := c.put(1, 0, 60)
		for _, id := range []string{a, b} {
			c.do("reserve-job "+id, reservedReply(id))
			c.do("bury "+id+" 1", "BURIED")
		}

		fx.enqueue(&pb.NewTask{UniqueKey: "k"})
		c.do("kick-job "+a, "NOT_FOUND")
		c.do("reserve-job "+a, "NOT_FOUND")
		c.do("kick 1", "KICKED 1")
		fx.wantState(b, "ready")
	})
}

func TestTaskCanDependOnJob(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		job := c.put(1, 0, 60)
		task := fx.enqueue(&pb.NewTask{DependsOn: []string{job}})
		c.do("reserve-job "+task, "NOT_FOUND")
		c.do("reserve", reservedReply(job))
		time.Sleep(5 * time.Second)
		c.do("delete "+job, "DELETED")
		time.Sleep(5 * time.Second)
		fx.wantState(task, "ready")
	})
}

func TestTubeNameMustBeValidQueueName(t *testing.T) {
	withServer(t, func(_ *testing.T, fx *fixture) {
		c := fx.dial()
		c.do("use .", "BAD_FORMAT") // its jobs could never be reserved
		c.do("watch ..", "BAD_FORMAT")
		c.do("use ...", "USING ...")
	})
}
