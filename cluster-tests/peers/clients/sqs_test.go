package clients

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"os/exec"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/aws/aws-sdk-go-v2/aws"
	"github.com/aws/aws-sdk-go-v2/aws/retry"
	"github.com/aws/aws-sdk-go-v2/credentials"
	"github.com/aws/aws-sdk-go-v2/service/sqs"
	"github.com/aws/aws-sdk-go-v2/service/sqs/types"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// useSQS creates an access key, points the AWS SDKs of this process and its children at the nodes, and returns a client.
func useSQS(t *testing.T, nodes []*node) *sqs.Client {
	var key struct {
		ID     string `json:"access_key_id"`
		Secret string `json:"secret_access_key"`
	}

	eventually(t, "create a key", func() error {
		return nodes[0].call(http.MethodPost, "/api/v1/keys", map[string]any{"name": "shop", "grants": []string{"admin:queues"}}, &key)
	})

	must(t, nodes[0].call(http.MethodPost, "/api/v1/keys/shop/access-key", struct{}{}, &key))
	var addresses []string
	for _, n := range nodes {
		addresses = append(addresses, n.Addr(t, "sqs"))
	}

	endpoint := "http://" + startBalancer(t, addresses...)
	for name, value := range map[string]string{
		"AWS_ENDPOINT_URL": endpoint, "AWS_ACCESS_KEY_ID": key.ID, "AWS_SECRET_ACCESS_KEY": key.Secret, "AWS_REGION": "eu-west-1",
		"AWS_DEFAULT_REGION": "eu-west-1", "AWS_MAX_ATTEMPTS": "20", "no_proxy": "127.0.0.1", "PYTHONDONTWRITEBYTECODE": "1", "C_FORCE_ROOT": "1",
	} {
		t.Setenv(name, value)
	}

	provider := credentials.NewStaticCredentialsProvider(key.ID, key.Secret, "")
	retries := retry.NewStandard(func(o *retry.StandardOptions) { o.MaxAttempts, o.MaxBackoff = 20, 2*time.Second })
	return sqs.New(sqs.Options{BaseEndpoint: &endpoint, Region: "eu-west-1", Credentials: provider, Retryer: retries})
}

// workerOutput counts the lines that workers print.
type workerOutput struct {
	mu    sync.Mutex
	lines map[string]int
}

func (s *workerOutput) add(line string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lines[line]++
}

func (s *workerOutput) count(line string) int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.lines[line]
}

// await waits until a worker has printed a line.
func (s *workerOutput) await(t *testing.T, line string) {
	t.Helper()
	eventually(t, "wait for "+line, func() error {
		if s.count(line) == 0 {
			return errors.New("no worker has printed it")
		}
		return nil
	})
}

// startAndRecord runs a program until the test ends, records its output lines, and returns its standard input.
func (s *workerOutput) startAndRecord(t *testing.T, dir string, args ...string) io.Writer {
	cmd := exec.CommandContext(t.Context(), args[0], args[1:]...)
	cmd.Dir, cmd.Stderr = dir, t.Output()
	cmd.Cancel = func() error { return cmd.Process.Signal(os.Interrupt) }
	cmd.WaitDelay = 2 * time.Second
	in, inErr := cmd.StdinPipe()
	out, outErr := cmd.StdoutPipe()
	must(t, errors.Join(inErr, outErr, cmd.Start()))

	var reading sync.WaitGroup
	reading.Go(func() {
		for lines := bufio.NewScanner(out); lines.Scan(); {
			s.add(lines.Text())
		}
	})

	t.Cleanup(func() {
		_ = cmd.Wait() // the error only reports the interrupt from cmd.Cancel
		reading.Wait()
	})
	return in
}

// startGoWorker runs a producer and a consumer that use the AWS SDK for Go. Each line written to the returned writer becomes a message,
// and each received message is recorded. The SDK verifies the body digests.
func (s *workerOutput) startGoWorker(t *testing.T, client *sqs.Client) io.Writer {
	ctx := t.Context()
	queue, err := client.CreateQueue(ctx, &sqs.CreateQueueInput{QueueName: aws.String("go"), Attributes: map[string]string{"VisibilityTimeout": "5"}})
	must(t, err)

	lines, in := io.Pipe()
	var work sync.WaitGroup
	t.Cleanup(work.Wait)

	context.AfterFunc(ctx, func() { _ = in.Close() })
	work.Go(func() {
		for scanner := bufio.NewScanner(lines); scanner.Scan(); {
			if _, err := client.SendMessage(ctx, &sqs.SendMessageInput{QueueUrl: queue.QueueUrl, MessageBody: aws.String(scanner.Text())}); err != nil && ctx.Err() == nil {
				t.Errorf("send with aws-sdk-go-v2: %v", err)
			}
		}
	})

	work.Go(func() {
		for ctx.Err() == nil {
			resp, err := client.ReceiveMessage(ctx, &sqs.ReceiveMessageInput{QueueUrl: queue.QueueUrl, MaxNumberOfMessages: 10, WaitTimeSeconds: 20})
			if err != nil || len(resp.Messages) == 0 {
				continue
			}

			done := &sqs.DeleteMessageBatchInput{QueueUrl: queue.QueueUrl}
			for _, m := range resp.Messages {
				s.add("done " + *m.Body)
				done.Entries = append(done.Entries, types.DeleteMessageBatchRequestEntry{Id: m.MessageId, ReceiptHandle: m.ReceiptHandle})
			}
			_, _ = client.DeleteMessageBatch(ctx, done) // if this fails, the messages are redelivered
		}
	})

	return in
}

func TestSQSClientsLoseNoTasksDuringRollingRestart(t *testing.T) {
	const tasks = 1000
	useEnvOf(t, "celery") // sqs-consumer needs Node.js 22
	dir := npmInstall(t, "../../../examples/queues/node")
	must(t, os.CopyFS(dir, os.DirFS("testdata/sqs")))

	nodes := startCluster(t, "--sqs", anyPort)
	client := useSQS(t, nodes)
	s := &workerOutput{lines: map[string]int{}}
	s.startAndRecord(t, dir, "celery", "--quiet", "-A", "app", "worker", "--concurrency", "2", "--prefetch-multiplier", "10", "--without-gossip", "--without-mingle")

	producers := map[string]io.Writer{
		"go": s.startGoWorker(t, client), "node": s.startAndRecord(t, dir, "node", "consumer.mjs"),
		"boto3.fifo": s.startAndRecord(t, dir, "python", "plain.py"), "celery": s.startAndRecord(t, dir, "python", "app.py"),
	}

	produce := func(from, to int) {
		for i := from; i < to; i++ {
			for queue, in := range producers {
				fmt.Fprintf(in, "%s-%d\n", queue, i)
			}
			time.Sleep(10 * time.Millisecond)
		}
	}

	awaitAll := func(to int) {
		for queue := range producers {
			for i := range to {
				eventually(t, "process the tasks", func() error {
					if s.count(fmt.Sprintf("done %s-%d", queue, i)) == 0 {
						return fmt.Errorf("task %d of %s has not run", i, queue)
					}
					return nil
				})
			}
		}
	}

	// Process a tenth of the tasks first, to confirm that all clients work. Send the rest while the nodes restart.
	produce(0, tasks/10)
	awaitAll(tasks / 10)

	for i := range nodes {
		var producing sync.WaitGroup
		producing.Go(func() { produce(tasks*(1+3*i)/10, tasks*(4+3*i)/10) })
		nodes[i].restart(t, "--sqs", nodes[i].Addr(t, "sqs"))
		awaitHealth(t, nodes[i], len(nodes))
		producing.Wait()
	}

	awaitAll(tasks)
	for queue := range producers {
		eventually(t, "complete all tasks of "+queue, func() error {
			var q struct{ Depth map[string]int }
			if err := nodes[0].call(http.MethodGet, "/api/v1/queues/"+queue, nil, &q); err != nil {
				return err
			}

			// Only a FIFO queue deduplicates a message that the SDK has resent.
			noExtraFIFOTasks := q.Depth["completed"] == tasks || !strings.HasSuffix(queue, ".fifo")
			if q.Depth["completed"] < tasks || !noExtraFIFOTasks || q.Depth["ready"]+q.Depth["running"]+q.Depth["dead"] > 0 {
				return fmt.Errorf("got %v", q.Depth)
			}
			return nil
		})
	}
}

func TestSQSExamplesAndErrorTypes(t *testing.T) {
	useEnvOf(t, "celery")
	scripts := npmInstall(t, "../../../examples/queues/node")
	python := "../../../examples/queues/python"
	client := useSQS(t, []*node{startNode(t, build(t), "n1", "--bootstrap", "--shards", "1", "--sqs", anyPort)})

	s := &workerOutput{lines: map[string]int{}}
	run(t, scripts, "node", "send.mjs", "ann")
	run(t, python, "python", "send.py", "bob")
	run(t, python, "python", "tasks.py", "eve")
	s.startAndRecord(t, scripts, "node", "worker.mjs")
	t.Setenv("PYTHONUNBUFFERED", "1")
	s.startAndRecord(t, python, "celery", "--quiet", "-A", "tasks", "worker", "--concurrency", "1", "--", "worker.redirect_stdouts=false")

	for _, name := range []string{"ann", "bob", "eve"} {
		s.await(t, "welcome, "+name)
	}

	_, err := client.GetQueueUrl(t.Context(), &sqs.GetQueueUrlInput{QueueName: aws.String("missing")})
	if missing, ok := errors.AsType[*types.QueueDoesNotExist](err); !ok || missing.ErrorCode() != "AWS.SimpleQueueService.NonExistentQueue" {
		t.Errorf("GetQueueUrl(missing) = %v, want QueueDoesNotExist with the legacy error code", err)
	}
	_, err = client.RemovePermission(t.Context(), &sqs.RemovePermissionInput{QueueUrl: aws.String("mail"), Label: aws.String("all")})
	if !errors.As(err, new(*types.UnsupportedOperation)) {
		t.Errorf("RemovePermission() = %v, want UnsupportedOperation", err)
	}
}

func TestSQSWorkersSurviveFailingMessages(t *testing.T) {
	useEnvOf(t, "celery")
	dir := npmInstall(t, "../../../examples/queues/node")
	must(t, os.CopyFS(dir, os.DirFS("testdata/sqs")))
	client := useSQS(t, []*node{startNode(t, build(t), "n1", "--bootstrap", "--shards", "1", "--sqs", anyPort)})

	useQueue := func(t *testing.T, name string) *string {
		queue, err := client.CreateQueue(t.Context(), &sqs.CreateQueueInput{QueueName: &name, Attributes: map[string]string{"VisibilityTimeout": "1"}})
		must(t, err)
		t.Setenv("QUEUE_URL", *queue.QueueUrl)
		return queue.QueueUrl
	}

	// Celery applies its backoff with ChangeMessageVisibility, and exits if that call fails.
	t.Run("Celery backs off after the visibility timeout has expired", func(t *testing.T) {
		useQueue(t, "celery")
		run(t, dir, "python", "backoff.py")

		s := &workerOutput{lines: map[string]int{}}
		s.startAndRecord(t, dir, "celery", "--quiet", "-A", "backoff", "worker", "--concurrency", "1", "--prefetch-multiplier", "1", "--without-gossip", "--without-mingle")
		s.await(t, "done slow")
	})

	t.Run("sqs-consumer gets past a message that it always returns", func(t *testing.T) {
		url := useQueue(t, "poisoned")
		good := []string{"a", "b", "c", "d", "e"}
		for _, body := range append([]string{"poison"}, good...) {
			_, err := client.SendMessage(t.Context(), &sqs.SendMessageInput{QueueUrl: url, MessageBody: &body})
			must(t, err)
		}

		s := &workerOutput{lines: map[string]int{}}
		s.startAndRecord(t, dir, "node", "poison.mjs")
		for _, body := range good {
			s.await(t, "done "+body)
		}
	})
}

// The AWS provider is too large to install for every run, so this test is skipped even with HOLDFAST_REQUIRE_TOOLS.
func TestTerraformExampleIsCreatedUpdatedAndDestroyed(t *testing.T) {
	plugins := os.Getenv("HOLDFAST_TOFU_PLUGINS")
	if plugins == "" {
		t.Skip("set HOLDFAST_TOFU_PLUGINS to a directory with the AWS provider, as `tofu providers mirror` writes it")
	}

	testenv.RequireBinary(t, "tofu")
	dir := t.TempDir()
	must(t, os.CopyFS(dir, os.DirFS("../../../examples/queues/terraform")))
	client := useSQS(t, []*node{startNode(t, build(t), "n1", "--bootstrap", "--shards", "1", "--sqs", anyPort)})
	run(t, dir, "tofu", "init", "-plugin-dir", plugins)

	for _, team := range []string{"shop", "billing"} {
		t.Setenv("TF_VAR_team", team)
		run(t, dir, "tofu", "apply", "-auto-approve")
		run(t, dir, "tofu", "plan", "-detailed-exitcode") // fails if it plans a change

		tags, err := client.ListQueueTags(t.Context(), &sqs.ListQueueTagsInput{QueueUrl: aws.String("orders.fifo")})
		must(t, err)
		if tags.Tags["team"] != team {
			t.Errorf("got the tags %v, want the team %s", tags.Tags, team)
		}

		t.Setenv("TF_VAR_max_receives", "9") // so that the second round also changes attributes
	}

	run(t, dir, "tofu", "destroy", "-auto-approve")
	left, err := client.ListQueues(t.Context(), &sqs.ListQueuesInput{})
	must(t, err)
	if len(left.QueueUrls) > 0 {
		t.Errorf("got the queues %v after tofu destroy, want none", left.QueueUrls)
	}
}
