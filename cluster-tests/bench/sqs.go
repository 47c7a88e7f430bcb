package main

import (
	"context"
	"fmt"
	"net/http"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"

	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

const (
	sqsBatch   = 10
	sqsCallers = 64
	fairKeys   = 100_000
)

// measureSQS compares task throughput over the SQS API and over the Go SDK. It then compares lease latency between a queue with one
// fairness key and a queue with many.
func (s *settings) measureSQS(ctx context.Context) error {
	binary, err := testproc.Build(ctx, s.dir)
	if err != nil {
		return err
	}

	h, err := startNodes(ctx, clusterConfig{binary: binary, dir: s.dir, nodes: 3, sqs: true})
	if err != nil {
		return err
	}
	defer h.close()

	var b strings.Builder
	if err := s.compareLifecycles(ctx, h, &b); err != nil {
		return err
	}

	if err := s.compareFairnessKeys(ctx, h, &b); err != nil {
		return err
	}

	fmt.Fprintf(&b, "\n%s; %d rounds of %v each, medians.\n", s.origin, s.rounds, s.duration)
	fmt.Print("\n", b.String())
	if s.out != "" {
		return writeSection(s.out, "sqs", b.String())
	}
	return nil
}

// cycle enqueues a batch of tasks, then leases and completes a batch. It returns the number of completed tasks.
type cycle func(ctx context.Context, caller int) (int, error)

func (s *settings) compareLifecycles(ctx context.Context, h *holdfastPeer, table *strings.Builder) error {
	overSQS, err := h.cycleOverSQS(ctx)
	if err != nil {
		return err
	}

	var rates [2][]float64
	for round := range s.rounds {
		for i, runCycle := range []cycle{h.queue("own").cycle, overSQS} {
			var calls, tasks atomic.Int64
			l := load.Workload{Concurrency: sqsCallers, Warmup: s.warmup, Duration: s.duration}
			r := l.Run(ctx, func(ctx context.Context, caller, _ int) error {
				n, err := runCycle(ctx, caller)
				calls.Add(1)
				tasks.Add(int64(n))
				return err
			})
			if r.SampleError != nil {
				return r.SampleError
			}

			rates[i] = append(rates[i], perSecond(r)*float64(tasks.Load())/float64(calls.Load()))
			fmt.Printf("round %d  %d  %s\n", round+1, i, describe(r))
		}
	}

	sdkRate := median(rates[0])
	sqsRate := median(rates[1])
	fmt.Fprintf(table, "| %d clients | lifecycles/s | compared |\n| --- | --- | --- |\n| Go SDK | %.0f | |\n| SQS | %.0f | %.2f× |\n", sqsCallers, sdkRate, sqsRate, sqsRate/sdkRate)
	return nil
}

func textPayload() string { return fmt.Sprintf("%x", payloadWithNumber(0)[:payloadBytes/2]) }

func (q holdfastQueue) cycle(ctx context.Context, _ int) (int, error) {
	batch := make([]queues.NewTask, sqsBatch)
	for i := range batch {
		batch[i].Payload = []byte(textPayload())
	}

	if _, err := q.api.EnqueueBatch(ctx, q.name, batch); err != nil {
		return 0, err
	}

	tasks, err := q.api.Lease(ctx, q.name, &queues.LeaseOptions{Max: sqsBatch})
	if err != nil {
		return 0, err
	}
	return len(tasks), inParallel(len(tasks), func(i int) error { return q.complete(ctx, tasks[i]) })
}

// cycleOverSQS returns a cycle that uses the SQS API. It spreads the callers over all nodes, as a load balancer would.
func (p *holdfastPeer) cycleOverSQS(ctx context.Context) (cycle, error) {
	if _, err := p.client.Keys().Create(ctx, "bench", []string{"admin:queues"}, nil); err != nil {
		return nil, err
	}

	key, err := p.client.Keys().CreateAccessKey(ctx, "bench")
	if err != nil {
		return nil, err
	}

	credentials := aws.CredentialsProviderFunc(func(context.Context) (aws.Credentials, error) {
		return aws.Credentials{AccessKeyID: key.AccessKeyId, SecretAccessKey: key.SecretAccessKey}, nil
	})

	var clients []*sqs.Client
	for _, addr := range p.sqs {
		web := &http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: sqsCallers}}
		clients = append(clients, sqs.New(sqs.Options{BaseEndpoint: aws.String("http://" + addr), Region: "local", Credentials: credentials, HTTPClient: web}))
	}

	queue, err := clients[0].CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: aws.String("sqs")})
	return func(ctx context.Context, caller int) (int, error) {
		return sqsCycle(ctx, clients[caller%len(clients)], queue.QueueUrl)
	}, err
}

func sqsCycle(ctx context.Context, client *sqs.Client, url *string) (int, error) {
	batch := &sqs.SendMessageBatchInput{QueueUrl: url}
	for i := range sqsBatch {
		batch.Entries = append(batch.Entries, types.SendMessageBatchRequestEntry{Id: aws.String(strconv.Itoa(i)), MessageBody: aws.String(textPayload())})
	}

	if _, err := client.SendMessageBatch(ctx, batch); err != nil {
		return 0, err
	}

	received, err := client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: url, MaxNumberOfMessages: sqsBatch})
	if err != nil || len(received.Messages) == 0 {
		return 0, err
	}

	done := &sqs.DeleteMessageBatchInput{QueueUrl: url}
	for _, m := range received.Messages {
		done.Entries = append(done.Entries, types.DeleteMessageBatchRequestEntry{Id: m.MessageId, ReceiptHandle: m.ReceiptHandle})
	}

	deleted, err := client.DeleteMessageBatch(ctx, done)
	if err != nil {
		return 0, err
	}
	return len(deleted.Successful), nil
}

// compareFairnessKeys compares the latency of leases from two queues of equal length, with one fairness key and with many.
func (s *settings) compareFairnessKeys(ctx context.Context, h *holdfastPeer, text *strings.Builder) error {
	api := h.client.Queues()
	keyCounts := []int{1, fairKeys}
	for _, keys := range keyCounts {
		tasks := make([]queues.NewTask, 2*fairKeys)
		for i := range tasks {
			tasks[i] = queues.NewTask{Payload: payloadWithNumber(0), Options: queues.EnqueueOptions{FairnessKey: "customer-" + strconv.Itoa(i%keys)}}
		}
		if _, err := api.EnqueueBatch(ctx, fmt.Sprint("keys-", keys), tasks); err != nil {
			return err
		}
	}

	const leases = 300
	var times [2][]float64
	for range leases {
		for i, keys := range keyCounts {
			begin := time.Now()
			tasks, err := api.Lease(ctx, fmt.Sprint("keys-", keys), &queues.LeaseOptions{Max: leaseBatch, Duration: time.Hour})
			if err != nil || len(tasks) != leaseBatch {
				return fmt.Errorf("leased %d tasks, want %d: %w", len(tasks), leaseBatch, err)
			}
			times[i] = append(times[i], float64(time.Since(begin)))
		}
	}

	one := median(times[0])
	many := median(times[1])
	fmt.Fprintf(text, "\nLeasing %d of %d tasks takes %s with one fairness key, and %s with %d: %.2f× (medians of %d leases).\n",
		leaseBatch, 2*fairKeys, formatLatency(time.Duration(one)), formatLatency(time.Duration(many)), fairKeys, many/one, leases)
	return nil
}
