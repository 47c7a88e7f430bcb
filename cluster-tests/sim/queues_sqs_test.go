package sim

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// sqsClient calls the SQS port of one node after the other.
type sqsClient struct {
	*Cluster
	t     *testing.T
	http  *http.Client
	calls atomic.Int64
}

type sqsRequest = map[string]any

// sqsResponse has the fields of all responses that the tests read.
type sqsResponse struct {
	MessageID string `json:"MessageId"`
	Messages  []struct {
		MessageID string `json:"MessageId"`
		Body      string
	}
}

func (c *sqsClient) call(action string, req sqsRequest) (resp sqsResponse, _ error) {
	servers := c.list()
	url := fmt.Sprint("http://", servers[int(c.calls.Add(1))%len(servers)].ip, ":", sqsPort)
	body, _ := json.Marshal(req)
	r, _ := http.NewRequestWithContext(c.t.Context(), http.MethodPost, url, bytes.NewReader(body))
	r.Header.Set("X-Amz-Target", "AmazonSQS."+action)

	w, err := c.http.Do(r)
	if err != nil {
		return resp, err
	}
	defer w.Body.Close()

	if w.StatusCode != http.StatusOK {
		return resp, fmt.Errorf("%s: %s", action, w.Header.Get("X-Amzn-Query-Error"))
	}
	return resp, json.NewDecoder(w.Body).Decode(&resp)
}

func (c *sqsClient) must(action string, req sqsRequest) sqsResponse {
	c.t.Helper()
	resp, err := c.call(action, req)
	if err != nil {
		c.t.Fatal(err)
	}
	return resp
}

func TestSQSMessagesMoveExactlyOnceThroughKillsAndSplits(t *testing.T) {
	testenv.Slow(t)
	const source, dead, deadARN = "orders", "dead", "arn:aws:sqs:us-east-1:000000000000:dead"

	synctest.Test(t, func(t *testing.T) {
		cluster := New(Options{Seed: 1, Nodes: 3, Shards: 2, TrailingEntries: 4096, SQS: true, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		s := &workerFixture{Cluster: cluster, t: t}
		s.must(cluster.Start(ctx))
		defer func() { s.must(cluster.Stop()) }()

		host := cluster.net.Host(clientIPs[0])
		dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }
		c := &sqsClient{Cluster: cluster, t: t, http: &http.Client{Timeout: 3 * time.Second, Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}}

		policy := fmt.Sprintf(`{"deadLetterTargetArn": %q, "maxReceiveCount": 1}`, deadARN)
		c.must("CreateQueue", sqsRequest{"QueueName": dead})
		c.must("CreateQueue", sqsRequest{"QueueName": source, "Attributes": sqsRequest{"RedrivePolicy": policy}})

		sent := make(map[string]string) // by message id: the body
		for i := range 12 {
			body := fmt.Sprint("message ", i)
			sent[c.must("SendMessage", sqsRequest{"QueueUrl": source, "MessageBody": body}).MessageID] = body
		}

		// A consumer fails every message, and an operator keeps moving the dead letters back. Both ignore errors.
		var clients sync.WaitGroup
		var received atomic.Int64
		load, stopLoad := context.WithCancel(ctx)
		defer stopLoad()

		clients.Go(func() {
			for sleep.For(load, 300*time.Millisecond) == nil {
				resp, _ := c.call("ReceiveMessage", sqsRequest{"QueueUrl": source, "VisibilityTimeout": 0, "MaxNumberOfMessages": 2})
				received.Add(int64(len(resp.Messages)))
			}
		})
		clients.Go(func() {
			for sleep.For(load, 700*time.Millisecond) == nil {
				_, _ = c.call("StartMessageMoveTask", sqsRequest{"SourceArn": deadARN, "MaxNumberOfMessagesPerSecond": 4})
			}
		})

		for _, queue := range []string{source, dead, dead, source} {
			c.killLeaderDuringMove(queue, source)

			n := cluster.list()[0].running().Node
			shard, _ := n.ShardOf(queue)
			_, err := n.Split(ctx, shard, "test")
			s.must(err)
		}

		stopLoad()
		clients.Wait()
		time.Sleep(10 * time.Second)
		if got := received.Load(); got < 3*int64(len(sent)) {
			t.Errorf("the consumer got %d messages, want several rounds of %d", got, len(sent))
		}

		// Without its policy, the source queue delivers everything that it has.
		c.must("SetQueueAttributes", sqsRequest{"QueueUrl": source, "Attributes": sqsRequest{"RedrivePolicy": ""}})
		found := make(map[string]string)
		for _, queue := range slices.Repeat([]string{source, dead}, 3) {
			for _, m := range c.must("ReceiveMessage", sqsRequest{"QueueUrl": queue, "VisibilityTimeout": 3600, "MaxNumberOfMessages": 10}).Messages {
				found[m.MessageID] += m.Body
			}
		}

		if !maps.Equal(found, sent) {
			t.Errorf("got the messages %v, want each of %v once", found, sent)
		}
		s.must(cluster.checkInvariants())
	})
}

// killLeaderDuringMove waits until the outbox of the queue watched has a message, and then kills and restarts the leader of victim's shard.
func (c *sqsClient) killLeaderDuringMove(victim, watched string) {
	for deadline := time.Now().Add(time.Minute); !c.hasOutboxMessages(watched); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			c.t.Fatal("no message has moved for a minute")
		}
	}

	shard, _ := c.list()[0].running().Node.ShardOf(victim)
	for ; ; time.Sleep(time.Millisecond) {
		if s := c.leader(shard); s != nil {
			s.kill()
			time.Sleep(4 * time.Second)
			s.start()
			time.Sleep(6 * time.Second)
			return
		}
	}
}

// hasOutboxMessages reports whether the first node's replica has undelivered messages in the outbox of a queue's slot.
func (c *sqsClient) hasOutboxMessages(queue string) bool {
	n := c.list()[0].running().Node
	shard, _ := n.ShardOf(queue)
	replica, ok := n.Group(shard)
	if !ok {
		return false
	}

	info := &queuestate.QueueInfo{}
	results, _, err := replica.ReadLocal([]fsm.Call{calls.New(queues.TypeID, queues.OpGetQueue, &queuestate.QueueRef{Queue: queue})})
	return err == nil && info.UnmarshalVT(results[0].Body) == nil && info.Outbox > 0
}
