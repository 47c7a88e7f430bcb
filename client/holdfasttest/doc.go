// Package holdfasttest tests services against a real Holdfast cluster, whose time the test can move forward. The nodes run in the test
// process, listen on loopback, and store their data in a temporary directory. Nothing has to be installed.
//
// [Start] gives a test a cluster of its own. Pass a client from [Cluster.Client] to the code under test:
//
//	func TestIdleSessionEnds(t *testing.T) {
//		cluster := holdfasttest.Start(t, 1)
//		c := cluster.Client()
//		tokens, err := c.Sessions().Create(t.Context(), "ann", &sessions.CreateOptions{IdleTimeout: time.Hour})
//		…
//		cluster.Advance(time.Hour)
//		v, err := c.Sessions().Validate(t.Context(), tokens.Token, nil) // v.Valid is false
//	}
//
// # Time
//
// [Cluster.Advance] replaces sleeping. When it returns, sessions have expired, rate limits have refilled, delayed tasks and retries are
// ready, schedules have fired, and flag rollouts have progressed. It does not move time.Now, so derive absolute times from [Cluster.Now].
// Real time keeps passing too: to check that something has not happened yet, stay well short of its time.
//
// # Tasks and notifications
//
// Instead of running a worker in the background, check what was enqueued with [Cluster.RequireEnqueued], and run one attempt at a time
// with [Cluster.WorkOne]:
//
//	cluster.RequireEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{JSON: Welcome{To: "ann"}})
//
//	task := cluster.WorkOne(t, worker) // the handler fails, so task.State is queues.Retrying
//	cluster.Advance(time.Hour)         // past the backoff, which ends at task.RunAt
//	task = cluster.WorkOne(t, worker)  // task.State is queues.Completed, and task.Attempt is 2
//
//	cluster.RequireSent(t, "welcome", "ann", nil)
//
// To check that a retry does not run before its backoff has passed, call [queues.Worker.RunOne], which returns a nil task if none is
// ready. Leave a margin of minutes: the default backoff of one second can pass in real time, so set a longer [queues.Backoff].
//
// [Cluster.RequireSent] is about package notifications, and does not see mail that a handler sends by other means.
//
// [Cluster.RequireNotEnqueued] and [Cluster.RequireNotSent] check for absence. An assertion that fails stops the test, and lists what it
// found instead. Like t.Fatal, it must be called on the test's goroutine.
//
// # Sharing a cluster
//
// Tests that neither move time nor stop nodes can share one cluster, which [Main] starts. They get their clients from
// [Cluster.ClientFor], and keep their data apart with [Name].
//
// # Failures
//
// A cluster of three nodes keeps serving after [Cluster.StopNode]. To test an outage, stop two of them, or the only node of a cluster.
//
// For flags without a cluster, see package [github.com/holdfastdb/holdfast/client/flags/flagstest]. docs/testing.md has more recipes.
package holdfasttest
