package beanstalk

import (
	"fmt"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

func TestUnpausingATubeServesThoseAlreadyWaiting(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		p := w.dial()
		c := w.dial()
		id := p.put(10, 0, 60)
		p.do("pause-tube default 3600", "PAUSED")
		c.send("reserve")
		c.silent(500 * time.Millisecond)
		p.do("pause-tube default 0", "PAUSED")
		c.expect(reserved(id))
		c.do("delete "+id, "DELETED")
	})
}

func TestTimeToRunCountsAlthoughReserveHadAShorterTimeout(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		first := w.dial()
		second := w.dial()
		id := w.dial().put(10, 0, 2)
		first.do("reserve-with-timeout 1", reserved(id))
		time.Sleep(2600 * time.Millisecond)
		second.do("reserve-with-timeout 0", reserved(id))
		first.do("delete "+id, "NOT_FOUND")
		second.do("delete "+id, "DELETED")
	})
}

func TestDeadlineSoonOnlyIfNothingIsReady(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		p := w.dial()
		c := w.dial()
		a := p.put(10, 0, 2)
		b := p.put(10, 0, 60)
		c.do("reserve", reserved(a))
		time.Sleep(1300 * time.Millisecond)
		c.do("reserve", reserved(b))
		c.do("reserve", "DEADLINE_SOON")
		c.do("delete "+a, "DELETED")
		c.do("delete "+b, "DELETED")
	})
}

func TestTouchPostponesTheDeadline(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		id := c.put(1, 0, 10)
		c.do("reserve", reserved(id))
		time.Sleep(5 * time.Second)
		c.do("touch "+id, "TOUCHED")
		c.has("stats-job "+id, "state: reserved", "age: 5", "time-left: 10")
		c.send("reserve")
		c.silent(8900 * time.Millisecond)
		c.expect("DEADLINE_SOON")
		time.Sleep(time.Second)
		c.do("touch "+id, "NOT_FOUND")
		c.do("delete "+id, "DELETED")
	})
}

func TestJobsTimeOutAnyNumberOfTimes(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		id := c.put(1, 0, 0)
		for range 50 {
			c.do("reserve", reserved(id))
			time.Sleep(time.Second)
		}

		c.has("stats-job "+id, "state: ready", "ttr: 1", "reserves: 50", "timeouts: 50")
		c.has("stats", "job-timeouts: 50")
	})
}

func TestReserveWaitsForTimeoutDelayAndPause(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		id := c.put(1, 200, 60)
		c.send("reserve-with-timeout 100")
		w.dial().has("stats-tube default", "current-waiting: 1", "current-jobs-delayed: 1")
		c.silent(99900 * time.Millisecond)
		c.expect("TIMED_OUT")
		c.send("reserve")
		c.silent(99900 * time.Millisecond)
		c.expect(reserved(id))
		c.do("release "+id+" 1 0", "RELEASED")
		c.do("pause-tube default 10", "PAUSED")
		c.has("stats-tube default", "pause: 10", "pause-time-left: 10")
		c.send("reserve")
		c.silent(9900 * time.Millisecond)
		c.expect(reserved(id))
		c.has("stats-tube default", "pause: 0", "cmd-pause-tube: 1")
	})
}

func TestReserveTakesTheMostUrgentJobOfAllWatchedTubes(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		ids := make([]string, 6)
		for i, priority := range []int{3, 0, 5, 1, 4, 2} {
			c.do(fmt.Sprint("use t", i), fmt.Sprint("USING t", i))
			c.do(fmt.Sprint("watch t", i), fmt.Sprint("WATCHING ", i+2))
			ids[priority] = c.put(priority, 0, 60)
		}

		c.do("pause-tube t1 60", "PAUSED")
		for _, id := range ids[1:] {
			c.do("reserve", reserved(id))
		}
	})
}

func TestKickTakesBuriedJobsInOrderOfBurialAndThenDelayedOnes(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		a := c.put(1, 0, 60)
		b := c.put(1, 0, 60)
		for _, id := range []string{b, a} {
			c.do("reserve-job "+id, reserved(id))
			c.do("bury "+id+" 1", "BURIED")
		}

		for range 1100 { // more than one command kicks
			c.put(1, 60, 60)
		}

		c.do("kick 1", "KICKED 1")
		c.do("peek-buried", "FOUND "+a+" 1\r\nx")
		c.do("kick 1000", "KICKED 1")
		c.do("kick 1099", "KICKED 1099")
		c.has("stats-tube default", "current-jobs-urgent: 1101", "current-jobs-delayed: 1")
	})
}

func TestTubesExistWhileTheyHaveJobsOrUsers(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		var id string
		for i := range 1000 { // several pages in each shard
			c.do(fmt.Sprint("use t", i), fmt.Sprint("USING t", i))
			id = c.put(1, 0, 60)
		}

		c.do("delete "+id, "DELETED")
		c.has("list-tubes", "- default", "- t0", "- t999")
		c.do("use default", "USING default")
		c.do("stats-tube t999", "NOT_FOUND")
		w.cluster.SplitBefore(4) // between pages
		c.has("stats", "current-tubes: 1000", "current-jobs-ready: 999", "total-jobs: 1000")
	})
}

func TestDeleteCompletesAReservedTaskOfTheAPI(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		id := w.enqueue(&pb.NewTask{MaxAttempts: new(uint32(2))})
		c.do("reserve", reserved(id))
		time.Sleep(30 * time.Second)
		c.do("delete "+id, "NOT_FOUND")
		time.Sleep(2 * time.Second) // the backoff
		c.do("reserve", reserved(id))
		c.do("delete "+id, "DELETED")
		w.wantState(id, "completed")
		c.do("peek "+id, "NOT_FOUND")
	})
}

func TestAJobThatTheAPIHasLeasedIsReserved(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		c := w.dial()
		id := c.put(0, 0, 60)
		if r, err := w.tasks.Lease(t.Context(), &pb.LeaseRequest{Queue: defaultTube, WorkerId: "w"}); len(r.GetTasks()) != 1 {
			t.Fatalf("got %v, %v; want the job", r, err)
		}

		c.has("stats-job "+id, "state: reserved")
		for _, command := range []string{"delete ", "reserve-job ", "kick-job ", "touch "} {
			c.do(command+id, "NOT_FOUND")
		}
	})
}

func TestTwoTasksOfAGroupAreNeverReservedTogether(t *testing.T) {
	run(t, func(t *testing.T, w *world) {
		c := w.dial()
		a := w.enqueue(&pb.NewTask{Group: "g"})
		b := w.enqueue(&pb.NewTask{Group: "g"})
		c.do("reserve", reserved(a))
		c.do("reserve-job "+b, "NOT_FOUND")
		c.do("bury "+a+" 1", "BURIED")
		c.do("reserve", reserved(b))
		c.do("reserve-job "+a, "NOT_FOUND")

		c.do("kick 1", "KICKED 1")
		if _, err := w.tasks.Cancel(t.Context(), &pb.TaskRequest{TaskId: b}); err != nil {
			t.Fatal(err)
		}

		c.do("reserve-with-timeout 0", "TIMED_OUT")
		c.do("delete "+b, "NOT_FOUND")
		c.do("reserve", reserved(a))
	})
}

func TestKickSkipsATaskWhoseUniqueKeyIsTaken(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		a := w.enqueue(&pb.NewTask{UniqueKey: "k"})
		b := c.put(1, 0, 60)
		for _, id := range []string{a, b} {
			c.do("reserve-job "+id, reserved(id))
			c.do("bury "+id+" 1", "BURIED")
		}

		w.enqueue(&pb.NewTask{UniqueKey: "k"})
		c.do("kick-job "+a, "NOT_FOUND")
		c.do("reserve-job "+a, "NOT_FOUND")
		c.do("kick 1", "KICKED 1")
		w.wantState(b, "ready")
	})
}

func TestATaskCanDependOnAJob(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		job := c.put(1, 0, 60)
		task := w.enqueue(&pb.NewTask{DependsOn: []string{job}})
		c.do("reserve-job "+task, "NOT_FOUND")
		c.do("reserve", reserved(job))
		time.Sleep(5 * time.Second)
		c.do("delete "+job, "DELETED")
		time.Sleep(5 * time.Second)
		w.wantState(task, "ready")
	})
}

func TestATubeMustHaveTheNameOfAQueue(t *testing.T) {
	run(t, func(_ *testing.T, w *world) {
		c := w.dial()
		c.do("use .", "BAD_FORMAT") // its jobs could never be reserved
		c.do("watch ..", "BAD_FORMAT")
		c.do("use ...", "USING ...")
	})
}
