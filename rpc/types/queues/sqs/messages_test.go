package sqs

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const noTimeout = `, "VisibilityTimeout": 0`

func (n *node) delete(queue string, messages ...any) {
	n.t.Helper()
	for _, m := range messages {
		n.mustDo("DeleteMessage", "%s", receiptFields(queue, m))
	}
}

func (n *node) setVisibility(queue string, message any, seconds int) {
	n.t.Helper()
	n.mustDo("ChangeMessageVisibility", `%s, "VisibilityTimeout": %d`, receiptFields(queue, message), seconds)
}

func (n *node) setRetention(queue string, seconds int) {
	n.t.Helper()
	n.mustDo("SetQueueAttributes", `"QueueUrl": %q, "Attributes": {"MessageRetentionPeriod": "%d"}`, queue, seconds)
}

// receiveOne receives at most one message. It returns nil if there is none.
func (n *node) receiveOne(queue, extraFields string) any {
	n.t.Helper()
	messages, _ := n.mustDo("ReceiveMessage", `"QueueUrl": %q%s`, queue, extraFields)["Messages"].([]any)
	if len(messages) == 0 {
		return nil
	}
	return messages[0]
}

// createFIFO creates a FIFO queue and sends it the given bodies. The first letter of a body is its group.
func (n *node) createFIFO(queue string, bodies ...string) {
	n.t.Helper()
	n.mustDo("CreateQueue", `"QueueName": %q, "Attributes": {"FifoQueue": "true", "ContentBasedDeduplication": "true"}`, queue)
	for _, body := range bodies {
		n.send(queue, body, fmt.Sprintf(`, "MessageGroupId": %q`, body[:1]))
	}
}

// sweepFor advances the time in steps of a second, and runs the background work of the queues after each.
func (n *node) sweepFor(seconds int, queues ...string) {
	for range seconds {
		advance(time.Second)
		for _, queue := range queues {
			n.ShardForKey(queue).SweepUntil(servetest.Now())
		}
	}
	advance(100 * time.Millisecond)
}

func TestMessageIDIsUUIDThatFindsTask(t *testing.T) {
	withNode(t, func(n *node) {
		id := jsonPath(n.send("q", "a", ""), "MessageId")
		if !regexp.MustCompile(`^[0-9a-f]{8}-[0-9a-f]{4}-4[0-9a-f]{3}-8[0-9a-f]{3}-[0-9a-f]{12}$`).MatchString(id) {
			t.Errorf("got the MessageId %q, want a UUID", id)
		}

		n.want("the received id", jsonPath(n.receive("q", "", "a")[0], "MessageId"), id)
		n.want("the id of the task", n.rest("GET", "tasks/"+id, "")["message_id"], id)
	})
}

func TestFailingMessagesGoToBackAfterThreeReceives(t *testing.T) {
	for name, fields := range map[string]string{"without a key": "", "within a fairness key": `, "MessageGroupId": "ann"`} {
		t.Run(name, func(t *testing.T) {
			withNode(t, func(n *node) {
				for _, body := range []string{"x", "y", "a"} {
					n.send("q", body, fields)
				}

				got := ""
				for i := range 12 {
					if i == 6 {
						n.send("q", "b", fields)
					}

					m := n.receiveOne("q", noTimeout)
					body := jsonPath(m, "Body")
					got += body
					if body < "x" {
						n.delete("q", m)
					}
				}
				n.want("the order of receives", got, "xxxyyyaxybxy")
			})
		})
	}
}

func TestFailingMessageStopsStarvingLowerPrioritiesAfterMaxAttempts(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PATCH", "queues/q", `{"max_attempts": 4}`)
		n.rest("POST", "queues/q/tasks", `{"priority": 1, "payload": 0}`)
		n.send("q", "a", "")

		got := ""
		for range 5 {
			got += jsonPath(n.receiveOne("q", noTimeout), "Body")
		}
		n.want("the order of receives", got, "0000a")
	})
}

func TestLateCallsWorkInStandardQueue(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", "")
		first := n.receive("q", "", "a")[0]
		advance(time.Minute)
		n.setVisibility("q", first, 10)
		n.receive("q", "")
		advance(10 * time.Second)

		n.want("receive count", jsonPath(n.receive("q", "", "a")[0], "Attributes.ApproximateReceiveCount"), 2)
		n.setVisibility("q", first, 0)
		last := n.receive("q", "", "a")[0]
		n.delete("q", first, first, last)
		advance(time.Minute)
		n.receive("q", "")
		n.wantError("InvalidParameterValue", "does not exist", "ChangeMessageVisibility", `%s, "VisibilityTimeout": 5`, receiptFields("q", last))
	})
}

func TestHandleExpiresWithVisibilityTimeoutInFIFOQueue(t *testing.T) {
	withNode(t, func(n *node) {
		n.createFIFO("f.fifo", "a1")
		m := n.receive("f.fifo", "", "a1")[0]
		advance(30 * time.Second)
		n.wantError("InvalidParameterValue", "has expired", "DeleteMessage", "%s", receiptFields("f.fifo", m))
		n.receive("f.fifo", "", "a1")
	})
}

func TestFIFOReceiveReturnsSeveralMessagesOfGroupInOrder(t *testing.T) {
	withNode(t, func(n *node) {
		n.createFIFO("f.fifo", "a1", "b1", "a2", "a3")
		got := n.receive("f.fifo", "", "a1", "a2", "a3", "b1")
		n.createFIFO("f.fifo", "a4")

		n.delete("f.fifo", got[0])
		n.setVisibility("f.fifo", got[2], 0)
		n.receive("f.fifo", "") // a2 is in flight
		n.delete("f.fifo", got[1])
		got = n.receive("f.fifo", "", "a3", "a4")

		// A group that comes back goes behind the others, and only up to its first message in flight.
		n.createFIFO("f.fifo", "a5", "c1")
		n.setVisibility("f.fifo", got[0], 0)
		n.receive("f.fifo", "", "c1", "a3")
	})
}

func TestFIFOReceiveObeysLimitOnRunningTasks(t *testing.T) {
	withNode(t, func(n *node) {
		n.createFIFO("f.fifo", "a1", "a2", "a3")
		n.rest("PATCH", "queues/f.fifo", `{"max_running": 2}`)
		n.receive("f.fifo", "", "a1", "a2")
	})
}

func TestChangedRetentionAppliesToWaitingMessages(t *testing.T) {
	withNode(t, func(n *node) {
		n.setRetention("q", 60)
		id := jsonPath(n.send("q", "a", ""), "MessageId")
		n.setRetention("q", 3600)
		advance(10 * time.Minute)
		n.receive("q", noTimeout, "a")

		n.setRetention("q", 60)
		n.receive("q", "")
		task := n.rest("GET", "tasks/"+id, "")
		n.want("the task's state and payload", []any{task["state"], task["payload"], task["payload_base64"]}, "[expired <nil> <nil>]")
	})
}

func TestDeletedMessagesLoseTheirBodyAndDoNotFillQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PATCH", "queues/q", `{"max_bytes": 3000}`)
		body := strings.Repeat("x", 1000)
		for range 30 {
			id := jsonPath(n.send("q", body, ""), "MessageId")
			n.delete("q", n.receive("q", "", body)...)
			task := n.rest("GET", "tasks/"+id, "")
			n.want("the task's state and payload", []any{task["state"], task["payload"], task["payload_base64"]}, "[completed <nil> <nil>]")
		}
	})
}

func TestPurgeClearsDeduplicationIDs(t *testing.T) {
	withNode(t, func(n *node) {
		n.createFIFO("f.fifo", "a1")
		n.mustDo("PurgeQueue", `"QueueUrl": "f.fifo"`)
		n.createFIFO("f.fifo", "a1", "a1")
		n.receive("f.fifo", "", "a1")
	})
}

func arn(queue string) string { return "arn:aws:sqs:us-east-1:000000000000:" + queue }

// setDeadLetterQueue creates two standard queues if necessary. A message moves from the first to the second after one receive.
func (n *node) setDeadLetterQueue(queue, target string) {
	n.t.Helper()
	n.mustDo("CreateQueue", `"QueueName": %q`, queue)
	n.mustDo("CreateQueue", `"QueueName": %q`, target)
	policy := fmt.Sprintf(`{"deadLetterTargetArn": %q, "maxReceiveCount": "1"}`, arn(target))
	n.mustDo("SetQueueAttributes", `"QueueUrl": %q, "Attributes": {"RedrivePolicy": %q}`, queue, policy)
}

// sendDeadLetters sends messages and lets them move to the dead-letter queue.
func (n *node) sendDeadLetters(queue string, bodies ...string) {
	n.t.Helper()
	for _, body := range bodies {
		n.send(queue, body, "")
	}
	n.receive(queue, noTimeout, bodies...)
	n.receive(queue, "")
}

func TestSlowConsumerCanDeleteMessageUntilNextReceive(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.send("q", "a", "")
		n.rest("POST", "queues/q/tasks", `{"payload": 1, "max_attempts": 1}`)
		received := n.receive("q", "", "a", "1")
		n.sweepFor(35, "q")

		n.delete("q", received...)
		n.receive("q", "")
		n.receive("dead", "")
		n.want("completed tasks", jsonPath(n.rest("GET", "queues/q", ""), "depth.completed"), 2)
	})
}

func TestDeadLetterMovesWithItsIDTimesAndReceiveCount(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.send("q", "a", "")
		before := n.receive("q", "", "a")[0]
		advance(time.Minute)
		n.receive("q", "")

		after := n.receive("dead", "", "a")[0]
		for _, path := range []string{"MessageId", "Attributes.SentTimestamp", "Attributes.ApproximateFirstReceiveTimestamp"} {
			n.want(path, jsonPath(after, path), jsonPath(before, path))
		}
		n.want("receive count", jsonPath(after, "Attributes.ApproximateReceiveCount"), 2)
		n.want("source", jsonPath(after, "Attributes.DeadLetterQueueSourceArn"), arn("q"))

		id := jsonPath(after, "MessageId")
		moved := jsonPath(n.rest("GET", "queues/dead/tasks?message_id="+id, ""), "tasks.0.task_id")
		n.want("the original task", n.rest("GET", "tasks/"+id, "")["error"], "moved to task "+moved+" of queue dead")

		n.setVisibility("q", before, 0)
		n.rest("POST", "queues/q/jobs", `{"action": "retry", "state": "cancelled"}`)
		n.rest("POST", "queues/q/dead/redrive", "{}")
		n.receive("q", "")
	})
}

func TestDeadLettersEndWithRetentionPeriod(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.setRetention("dead", 60)
		n.send("q", "a", "")
		n.receive("q", "", "a")
		advance(50 * time.Second)
		n.receive("q", "")
		n.receive("dead", noTimeout, "a")
		advance(10 * time.Second)
		n.receive("dead", "")

		n.rest("PATCH", "queues/own", `{"sqs": {"max_receives": 1, "retention": 60}}`)
		n.sendDeadLetters("own", "b")
		n.want("dead tasks", n.rest("GET", "queues/own/dead", "")["total"], 1)
		advance(time.Minute)
		n.want("dead tasks after a minute", n.rest("GET", "queues/own/dead", "")["total"], 0)
	})
}

func TestMessageStaysIfDeadLetterQueueIsFullOrDeleted(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.rest("PATCH", "queues/dead", `{"max_tasks": 1}`)
		n.sendDeadLetters("q", "a")
		n.send("q", "b", "")
		n.receive("q", noTimeout, "b")
		n.receive("q", noTimeout, "b")

		n.rest("PATCH", "queues/dead", `{"default_quota": true}`)
		n.mustDo("DeleteQueue", `"QueueUrl": "dead"`)
		n.receive("q", noTimeout, "b")
		n.wantError("NonExistentQueue", "", "GetQueueUrl", `"QueueName": "dead"`)

		n.mustDo("CreateQueue", `"QueueName": "dead"`)
		n.receive("q", "")
		n.receive("dead", "", "b")
	})
}

func TestEachQueueInChainDeliversDeadLetterOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "second")
		n.setDeadLetterQueue("second", "q")
		n.sendDeadLetters("q", "a")
		n.receive("second", noTimeout, "a")
		n.receive("second", "")
		n.want("source", jsonPath(n.receive("q", "", "a")[0], "Attributes.DeadLetterQueueSourceArn"), arn("second"))
	})
}

func TestFIFOGroupIsDeadLetteredAndMovedBackInOrder(t *testing.T) {
	withNode(t, func(n *node) {
		n.createFIFO("dead.fifo")
		n.createFIFO("f.fifo", "a1", "a2")
		n.rest("PATCH", "queues/f.fifo", `{"sqs": {"max_receives": 1, "dead_letter_queue": "dead.fifo"}}`)
		n.receive("f.fifo", noTimeout, "a1", "a2")
		n.createFIFO("f.fifo", "a3")
		n.delete("f.fifo", n.receive("f.fifo", "", "a3")...)
		n.receive("dead.fifo", noTimeout, "a1", "a2")

		n.mustDo("StartMessageMoveTask", `"SourceArn": %q`, arn("dead.fifo"))
		n.sweepFor(1, "dead.fifo")
		n.receive("f.fifo", "", "a1", "a2")
	})
}

// wantMoveTask checks the status, the number of moved messages and the failure reason of the latest move task of the queue "dead".
func (n *node) wantMoveTask(want string) {
	n.t.Helper()
	resp := n.mustDo("ListMessageMoveTasks", `"SourceArn": %q`, arn("dead"))
	got := []string{jsonPath(resp, "Results.0.Status"), jsonPath(resp, "Results.0.ApproximateNumberOfMessagesMoved"), jsonPath(resp, "Results.0.FailureReason")}
	n.want("the move task", strings.Join(slices.DeleteFunc(got, func(s string) bool { return s == "<nil>" }), " "), want)
}

func TestMoveTaskReturnsMessagesToTheirSources(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.setDeadLetterQueue("other", "dead")
		n.want("sources", jsonPath(n.mustDo("ListDeadLetterSourceQueues", `"QueueUrl": "dead"`), "queueUrls"),
			"[http://example.com/000000000000/other http://example.com/000000000000/q]")
		n.sendDeadLetters("q", "a")
		n.sendDeadLetters("other", "b")
		id := jsonPath(n.receive("dead", noTimeout, "a", "b")[0], "MessageId")

		n.mustDo("StartMessageMoveTask", `"SourceArn": %q`, arn("dead"))
		n.sweepFor(1, "dead")
		n.wantMoveTask("COMPLETED 2")
		n.receive("dead", "")
		n.receive("other", "", "b")

		m := n.receive("q", "", "a")[0]
		n.want("id, receive count and source",
			[]string{jsonPath(m, "MessageId"), jsonPath(m, "Attributes.ApproximateReceiveCount"), jsonPath(m, "Attributes.DeadLetterQueueSourceArn")},
			[]string{id, "1", "<nil>"})
	})
}

func TestMoveTaskKeepsItsRateAndCanBeCancelled(t *testing.T) {
	withNode(t, func(n *node) {
		const start = `"SourceArn": %q, "DestinationArn": %q, "MaxNumberOfMessagesPerSecond": 1`
		n.setDeadLetterQueue("q", "dead")
		n.sendDeadLetters("q", "a", "b", "c", "d")
		n.wantError("InvalidParameterValue", "not a dead-letter queue", "StartMessageMoveTask", start, arn("q"), arn("dead"))
		n.wantError("ResourceNotFoundException", "DestinationArn", "StartMessageMoveTask", start, arn("dead"), arn("none"))

		handle := n.mustDo("StartMessageMoveTask", start, arn("dead"), arn("q"))["TaskHandle"]
		n.wantError("InvalidParameterValue", "already running", "StartMessageMoveTask", start, arn("dead"), arn("q"))
		n.sweepFor(2, "dead")
		n.wantMoveTask("RUNNING 2")

		n.wantError("InvalidParameterValue", "TaskHandle", "CancelMessageMoveTask", `"TaskHandle": "x"`)
		n.mustDo("CancelMessageMoveTask", `"TaskHandle": %q`, handle)
		n.sweepFor(2, "dead")
		n.wantMoveTask("CANCELLED 2")
		n.receive("dead", "", "c", "d")
	})
}

func TestMoveTaskLeavesMessagesThatCannotMove(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.send("dead", "no source", "")
		n.sendDeadLetters("q", "a")
		n.mustDo("StartMessageMoveTask", `"SourceArn": %q`, arn("dead"))
		n.sweepFor(1, "dead")
		n.wantMoveTask("FAILED 1 CouldNotDetermineMessageSource")

		n.rest("PATCH", "queues/q", `{"max_tasks": 1}`)
		n.mustDo("StartMessageMoveTask", `"SourceArn": %q, "DestinationArn": %q`, arn("dead"), arn("q"))
		n.sweepFor(1, "dead")
		n.wantMoveTask("FAILED 0 OverLimit")
		n.receive("dead", "", "no source")
	})
}

func TestMoveTaskNeedsGrantsForSourceAndDestination(t *testing.T) {
	withNode(t, func(n *node) {
		n.setDeadLetterQueue("q", "dead")
		n.setDeadLetterQueue("dear", "dead")
		n.sendDeadLetters("q", "foreign")
		n.sendDeadLetters("dear", "own")

		n.signAs("consumer", "write:queues")
		n.wantError("AccessDenied", "", "StartMessageMoveTask", `"SourceArn": %q`, arn("dead"))

		n.signAs("tenant", "admin:queues:dea*")
		n.want("sources", jsonPath(n.mustDo("ListDeadLetterSourceQueues", `"QueueUrl": "dead"`), "queueUrls"), "[http://example.com/000000000000/dear]")
		n.wantError("AccessDenied", "", "ListMessageMoveTasks", `"SourceArn": %q`, arn("q"))
		n.wantError("AccessDenied", "", "StartMessageMoveTask", `"SourceArn": %q, "DestinationArn": %q`, arn("dead"), arn("q"))
		handle := n.mustDo("StartMessageMoveTask", `"SourceArn": %q`, arn("dead"))["TaskHandle"]
		n.sweepFor(1, "dead")
		n.wantMoveTask("FAILED 1 AccessDenied")
		n.receive("dead", "", "foreign")

		n.signAs("other", "admin:queues:q")
		n.wantError("AccessDenied", "", "CancelMessageMoveTask", `"TaskHandle": %q`, handle)
	})
}
