package console_test

import (
	"errors"
	"fmt"
	"html"
	"net"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
)

// imageTag is an XSS payload. Pages must show it escaped.
const imageTag = `<img src=x onerror=alert(1)>`

// clickOn follows the first link whose text begins with a label.
func (r *reply) clickOn(label string) *reply {
	r.site.t.Helper()
	m := regexp.MustCompile(`href="([^"]*)"[^>]*>` + regexp.QuoteMeta(html.EscapeString(label))).FindStringSubmatch(r.main())
	if m == nil {
		r.site.t.Fatalf("%s has no link %q:\n%s", r.url, label, r.main())
	}
	return r.site.get(html.UnescapeString(m[1])).status(200)
}

func (c *site) enqueue(task *pb.NewTask) string {
	return must(pb.NewTasksClient(c.conn).Enqueue(c.t.Context(), task)).TaskId
}

func (c *site) enqueueCopies(n int, task *pb.NewTask) []*pb.EnqueueResult {
	batch := &pb.EnqueueBatchRequest{Queue: task.Queue, Tasks: slices.Repeat([]*pb.NewTask{task}, n)}
	return must(pb.NewTasksClient(c.conn).EnqueueBatch(c.t.Context(), batch)).Results
}

func (c *site) leaseTasks(queue string, n uint32) []*pb.Task {
	return must(pb.NewTasksClient(c.conn).Lease(c.t.Context(), &pb.LeaseRequest{Queue: queue, Max: new(n), WorkerId: "w1", LeaseSeconds: new(5.0), WaitSeconds: 30})).Tasks
}

func (c *site) failTask(t *pb.Task, text string) {
	must(pb.NewTasksClient(c.conn).Fail(c.t.Context(), &pb.FailRequest{TaskId: t.TaskId, LeaseToken: t.LeaseToken, Error: text, Permanent: true}))
}

func (c *site) queue(name string) *pb.Queue {
	return must(pb.NewQueuesClient(c.conn).GetQueue(c.t.Context(), &pb.QueueRequest{Queue: name}))
}

func TestLargestFairnessKeyLeadsToItsTasksAndToJobForThem(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.enqueueCopies(3, &pb.NewTask{Queue: "mail", FairnessKey: "acme"})
		c.enqueue(&pb.NewTask{Queue: "mail", FairnessKey: "bob"})

		c.get("queue?queue=mail").clickOn("acme").submit("job-start", "do", "delete").has("at most 4", "--fairness-key=acme").
			submit("job-start", "_name", "mail").status(200)
		if left := c.queue("mail").LargestFairnessKeys; len(left) != 1 || left[0].FairnessKey != "bob" {
			t.Errorf("got the keys %v, want only bob", left)
		}
	})
}

func TestDeadTasksCanBeInspectedRetriedAndDeleted(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("queues").status(200).has("no queues yet")
		id := c.enqueueCopies(3, &pb.NewTask{Queue: "mail", Type: "welcome", Payload: []byte(`{"user":9007199254740993}`)})[0].TaskId
		leased := c.leaseTasks("mail", 3)
		time.Sleep(time.Second)
		c.get("queue-workers?queue=mail").status(200).has(`w1</td><td class="num">3<`)
		for i, text := range []string{"smtp: timeout\nin send", "smtp: timeout\nin dial", "no such user"} {
			c.failTask(leased[i], text)
		}
		dead := c.get("queues").clickOn("3 dead").has("no such user").lacks("9007199254740993")
		task := dead.clickOn(id).golden("task", ` after [\d.]+ \S?s`, `127[\d.:]+`).lacks("9007199254740993")
		for range 60 { // exhaust the per-minute allowance of reads that are audited individually
			c.get(task.url)
		}
		task.clickOn("Show payload").has(`"user": 9007199254740993`).lacks("data-live")
		c.get("search?q=" + id).has(id + " in mail, dead")

		dead.clickOn("smtp: timeout").lacks("no such user").submit("job-start", "do", "retry").has("at most 3").
			submit("job-start").status(200).has("job start mail retry --state=dead '--error-contains=smtp: timeout'", "Changed</dt><dd>2<")
		task = c.get("task?id=" + id).submit("task-cancel").submit("task-cancel").has(">cancelled<")
		task.submit("task-retry").has(id + " is ready").submit("task-delete").submit("task-delete").status(200)
		c.get("task?id=" + id).status(404)
		plan := c.get("tasks?queue=mail&state=dead").submit("job-start", "do", "delete")
		plan.submit("job-start").status(400).submit("job-start", "_name", "mail").status(200)
		if d := c.queue("mail").Depth; d.Ready != 1 || d.Dead != 0 {
			t.Errorf("got %v, want one ready task", d)
		}

		time.Sleep(10 * time.Second) // reads are written to the audit log in batches
		records := must(auditpb.NewAuditClient(c.conn).ListRecords(t.Context(), &auditpb.ListRecordsRequest{PageSize: 1000})).Records
		records = slices.DeleteFunc(records, func(r *auditpb.AuditRecord) bool {
			return !strings.HasSuffix(r.Operation, "GetTask") || r.Request == "" || strings.Contains(r.Request, "omit_payload")
		})
		if len(records) != 1 {
			t.Errorf("got %v, want one audited read of the payload", records)
		}
		if got := must(pb.NewTasksClient(c.conn).GetTask(t.Context(), &pb.TaskRequest{TaskId: leased[1].TaskId, OmitPayload: true})); len(got.Payload) > 0 {
			t.Errorf("got the payload %q despite omit_payload", got.Payload)
		}
	})
}

func TestTaskAndQueueListsPaginateInSelectedOrder(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		var want []string
		for _, result := range c.enqueueCopies(120, &pb.NewTask{Queue: "z"}) {
			want = append(want, result.TaskId)
		}

		c.leaseTasks("z", 30)
		for _, order := range []string{"oldest", ""} {
			first := c.get("tasks?queue=z&order=" + order).has("120 matching")
			second := first.clickOn("Next page")

			all := first.body + second.body + second.clickOn("Next page").lacks("Next page").body
			var got []string
			for _, m := range regexp.MustCompile(`<tr data-key="(\d+)"`).FindAllStringSubmatch(all, -1) {
				got = append(got, m[1])
			}

			if !slices.Equal(got, want) {
				t.Errorf("order %q: got %v, want %v", order, got, want)
			}
			slices.Reverse(want)
		}

		c.get("tasks?queue=z&created_before=1999-01-01T00:00").has("No task matches")
		c.post("job-start", "queue", "z", "do", "delete", "created_before", "soon").status(400)

		for i := range 50 {
			c.enqueue(&pb.NewTask{Queue: fmt.Sprint("a", i)})
		}

		c.get("queues").lacks(">z<").clickOn("Largest backlog").has(">z<", "top 50 of 51", `data-pause="30000"`)
	})
}

func TestTaskPageShowsDependenciesAndRootFailure(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		w := must(pb.NewWorkflowsClient(c.conn).Submit(t.Context(), &pb.SubmitRequest{WorkflowId: "shop/17", Tasks: []*pb.NewTask{
			{Queue: "shop/a", Name: "reserve"},
			{Queue: "shop/a", Name: "charge", DependsOn: []string{"reserve"}},
			{Queue: "shop/b", Name: "pack", DependsOn: []string{"reserve", "charge"}},
			{Queue: "shop/b", Name: "ship", DependsOn: []string{"pack"}},
		}}))
		charge := w.Tasks[1].TaskId
		own := c.enqueue(&pb.NewTask{Queue: "shop/c", DependsOn: []string{charge}})
		foreign := c.enqueue(&pb.NewTask{Queue: "books", DependsOn: []string{charge}})
		first := c.leaseTasks("shop/a", 1)[0]
		must(pb.NewTasksClient(c.conn).Complete(t.Context(), &pb.CompleteRequest{TaskId: first.TaskId, LeaseToken: first.LeaseToken}))
		c.failTask(c.leaseTasks("shop/a", 1)[0], "card declined")
		time.Sleep(10 * time.Second)

		workflow := c.get("search?q=shop/17").has("Workflow").site.get("workflow?id=shop/17")
		workflow.clickOn("ship").has("charge "+charge+"</a>, which is dead", "<pre>card declined</pre>", ">reserve <")
		workflow.clickOn("reserve").has("Children", ">ship <", "task?id="+own, "task?id="+foreign)
		tenant := c.as("read:queues:shop/*")
		tenant.get("task?id="+charge).status(200).has("task?id="+own).lacks(`task?id=`+foreign+`"`, "Retry now")
		tenant.get("task?id=" + foreign).status(404)
		tenant.get("queues").status(200).has("shop/a").lacks("books")

		c.post("task-retry", "id", charge).status(200)
		c.get(workflow.url).submit("workflow-cancel").submit("workflow-cancel").status(200).has(">cancelled<")
	})
}

func TestQueuePagesEscapeMarkup(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		const name = "-" + imageTag + "/../%"
		task := &pb.NewTask{Queue: name, Type: imageTag, Payload: []byte(imageTag)}
		id := c.enqueueCopies(3, task)[0].TaskId

		for _, leased := range c.leaseTasks(name, 3)[:2] {
			c.failTask(leased, imageTag)
		}

		must(pb.NewSchedulesClient(c.conn).PutSchedule(t.Context(), &pb.PutScheduleRequest{Name: name, Cron: "@yearly", Task: task}))
		for _, path := range []string{"queues", "queue", "tasks", "queue-workers", "queue-settings", "task", "schedules", "schedule", "search"} {
			c.get(page.URL(path, "queue", name, "name", name, "id", id, "payload", "show", "q", "-")).status(200).has(name).lacks("<img")
		}

		c.get("queues").clickOn(name).submit("queue-pause").has("holdfast queue pause -- '" + name + "'").lacks("<img")
	})
}

func TestQueuesArePausedAndConfigured(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		id := c.enqueue(&pb.NewTask{Queue: "mail", Type: "welcome"})
		c.awaitText("queue?queue=mail", "Tasks by state, newest")
		c.get("queue?queue=mail").submit("queue-pause").has("Workers get no tasks").submit("queue-resume").lacks("Workers get no tasks")

		const action = "queue-configure"
		old := c.get("queue-settings?queue=mail").has(`value="24h"`)
		old.submit(action, "timeout", "soon").status(400).has(`value="soon"`)
		old.submit(action, "retention", "").status(400)
		old.submit(action, "dead_retention", "1h").has("cannot be undone", `name="_name"`)
		old.submit(action, "max_attempts", "5", "max_running_by_type", "a=1\r\nb=2").has("+ Attempts: 5").submit(action).status(200)
		old.submit(action, "max_attempts", "6").status(409).submit(action, "max_attempts", "6").status(409)
		fresh := old.submit(action, "max_attempts", "25", "backoff.max", "90s").submit(action).has("configure mail --backoff-max=1m30s<")
		fresh.submit(action, "max_running_by_type", "b=2").submit(action).status(200)
		if s := c.queue("mail").Settings; s.GetMaxAttempts() != 5 || s.Backoff.GetMax() != 90 || len(s.MaxRunningByType) != 1 {
			t.Errorf("got %v, want the changes of both editors, and one per-type limit", s)
		}

		viewer := c.as("read")
		for _, action := range strings.Fields(`queue-pause queue-resume queue-configure queue-remove task-retry task-end-lease task-cancel task-delete
			job-start job-stop workflow-cancel schedule-pause schedule-resume schedule-delete`) {
			viewer.post(action, "queue", "mail", "name", "mail", "id", id, "do", "delete", "_confirmed", "1", "_name", "mail").status(403)
		}
		c.post("task-delete", "id", id, "queue", "mail", "_confirmed", "1").status(200)
		fresh.submit("queue-remove").submit("queue-remove", "_name", "mail").has("no queues yet")
	}, withMetricsHistory)
}

func TestAdminCanEndTaskLease(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		id := c.enqueue(&pb.NewTask{Queue: "mail"})
		c.leaseTasks("mail", 1)
		c.as("write").get("task?id=" + id).lacks("End the lease")
		c.get("task?id="+id).submit("task-end-lease").has("runs twice").submit("task-end-lease").has("Ended the lease", "ready")
	})
}

func TestActionWarningsAreShown(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		c.enqueue(&pb.NewTask{Queue: "mail"})
		c.post("queue-pause", "queue", "mail", "type", "typo").has("Warning:", "has no tasks of the type")
	})
}

func TestRecurringTasksShowTheirNextRuns(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		must(pb.NewSchedulesClient(c.conn).PutSchedule(t.Context(), &pb.PutScheduleRequest{Name: "report", Cron: "30 2 5 * *", Zone: "Europe/Zurich", Payload: []byte("private")}))
		report := c.get("schedules").clickOn("report").has("5 Jan 2000, 02:30:00 +01:00", "5 Oct 2000, 02:30:00 +02:00").lacks("private")
		report.submit("schedule-pause").lacks("5 Jan").submit("schedule-resume").has("5 Jan")
		report.submit("schedule-delete").submit("schedule-delete", "_name", "report").has("no recurring tasks yet")
	})
}

func TestRetryOfAllDeadTasksSurvivesTheLossOfTheirLeader(t *testing.T) {
	runNodes(t, 3, func(t *testing.T, c *site) {
		time.Sleep(time.Minute) // until all shards have three voters
		c.enqueueCopies(10_000, &pb.NewTask{Queue: "mail", MaxAttempts: new(uint32(1))})

		for range 10 {
			c.leaseTasks("mail", 1000)
		}

		c.awaitText("queues", "10,000 dead")
		plan := c.get("queues").clickOn("10,000 dead").submit("job-start", "do", "retry").has("match now: 10,000")
		shard, _ := c.nodes[0].Node.ShardOf("mail")
		id, _, _ := c.nodes[0].Node.Leader(shard)
		leader := slices.IndexFunc(c.nodes, func(p *process.Process) bool { return p.Node.ID() == id })
		host := c.hosts[leader]
		other := c.nodes[(leader+1)%3]

		for _, to := range c.hosts { // so that each step of the job takes time
			c.net.SetQuality(network.Link{From: host.IP(), To: to.IP()}, network.Quality{Latency: 20 * time.Millisecond})
		}

		c.base = "http://" + c.nodes[leader].HTTPAddr() + "/console/"
		job := plan.submit("job-start").status(200).has("<progress")
		c.get("queue-settings?queue=mail").has("Job 1</a> is in progress")
		host.Down(false)
		c.base = "http://" + other.HTTPAddr() + "/console/"
		c.awaitText(job.url, "Changed</dt><dd>10,000<")
		plan.submit("job-start").has("Started job 1") // a form that is sent again starts no second job
		c.get("tasks?queue=mail&state=ready").has("10,000 matching")
	}, func(cfg *process.Config) {
		cfg.Node.OnFatal = func(err error) {
			if !errors.Is(err, net.ErrClosed) { // expected from the node that was taken down, whose listener is closed
				t.Error(err)
			}
		}
	})
}
