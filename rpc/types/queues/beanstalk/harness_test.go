package beanstalk

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

const testConnections = 8

// world is a server in virtual time, and its listener. synctest fails a test that leaves a goroutine behind.
type world struct {
	net.Listener
	t        *testing.T
	cluster  *servetest.Cluster
	server   *Server
	tasks    pb.TasksClient
	incoming chan net.Conn
	closed   sync.Once
	caller   atomic.Pointer[access.Principal]
}

func run(t *testing.T, f func(*testing.T, *world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{t: t, cluster: servetest.New(t, nil, queues.Type), incoming: make(chan net.Conn)}
		defer w.cluster.Close()

		w.tasks = pb.NewTasksClient(w.cluster.Conn)
		w.caller.Store(access.Unrestricted(access.LocalName))
		principal := func(context.Context) (*access.Principal, error) { return w.caller.Load(), nil }
		w.server = Start(w, w.cluster, w.cluster.Conn, slog.New(slog.NewTextHandler(t.Output(), nil)), Options{Connections: testConnections, Principal: principal})
		defer func() {
			w.server.Close(context.Background())
			if free := w.server.memory.TryAcquire(transferMemory); !free || len(w.server.usage.tubes) > 0 {
				t.Errorf("after Close: all memory is free: %v; tubes in use: %v", free, w.server.usage.tubes)
			}
		}()
		f(t, w)
	})
}

func (w *world) Accept() (net.Conn, error) {
	if c, ok := <-w.incoming; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (w *world) Close() error {
	w.closed.Do(func() { close(w.incoming) })
	return nil
}

// duplex has a pipe for each direction, so that it can be half closed.
type duplex struct {
	net.Conn
	out net.Conn
}

func (d duplex) Write(b []byte) (int, error)        { return d.out.Write(b) }
func (d duplex) SetWriteDeadline(t time.Time) error { return d.out.SetWriteDeadline(t) }
func (d duplex) Close() error                       { return errors.Join(d.Conn.Close(), d.out.Close()) }
func (d duplex) SetDeadline(t time.Time) error {
	return errors.Join(d.SetReadDeadline(t), d.SetWriteDeadline(t))
}

type client struct {
	duplex
	t  *testing.T
	in *bufio.Reader
}

func (w *world) dial() *client {
	clientIn, serverOut := net.Pipe()
	serverIn, clientOut := net.Pipe()
	w.incoming <- duplex{serverIn, serverOut}
	return &client{duplex{clientIn, clientOut}, w.t, bufio.NewReader(clientIn)}
}

func (c *client) send(text string) {
	c.t.Helper()
	_ = c.SetWriteDeadline(time.Now().Add(time.Second))
	if _, err := io.WriteString(c, text+"\r\n"); err != nil {
		c.t.Fatalf("send %.40q: %v", text, err)
	}
	synctest.Wait()
}

// read returns a reply that arrives within 200 ms, without its last CRLF, or the text of the error.
func (c *client) read() string {
	_ = c.SetReadDeadline(time.Now().Add(200 * time.Millisecond))
	line, err := c.in.ReadString('\n')
	if words := strings.Fields(line); err == nil && (words[0] == "OK" || words[0] == "FOUND" || words[0] == "RESERVED") {
		size, _ := strconv.Atoi(words[len(words)-1])
		body := make([]byte, size+2)
		_, err = io.ReadFull(c.in, body)
		line += string(body)
	}

	if err != nil {
		return err.Error()
	}
	return strings.TrimSuffix(line, "\r\n")
}

func (c *client) expect(want string) {
	c.t.Helper()
	if got := c.read(); got != want {
		c.t.Fatalf("got %.200q, want %.200q", got, want)
	}
}

func (c *client) do(text, want string) {
	c.t.Helper()
	c.send(text)
	c.expect(want)
}

// has checks lines of a YAML reply.
func (c *client) has(command string, lines ...string) {
	c.t.Helper()
	c.send(command)

	got := c.read()
	for _, line := range lines {
		if !strings.Contains(got, "\n"+line+"\n") {
			c.t.Errorf("%s: got %q, want the line %q", command, got, line)
		}
	}
}

func (c *client) silent(d time.Duration) {
	c.t.Helper()
	_ = c.SetReadDeadline(time.Now().Add(d))
	if line, err := c.in.ReadString('\n'); !errors.Is(err, os.ErrDeadlineExceeded) {
		c.t.Fatalf("got %q, %v; want no reply for %v", line, err, d)
	}
}

// put puts a job with the body x.
func (c *client) put(priority, delay, ttr int) (id string) {
	c.t.Helper()
	c.send(fmt.Sprintf("put %d %d %d 1\r\nx", priority, delay, ttr))

	id, ok := strings.CutPrefix(c.read(), "INSERTED ")
	if !ok {
		c.t.Fatalf("put: got %q, want INSERTED", id)
	}
	return id
}

func reserved(id string) string { return "RESERVED " + id + " 1\r\nx" }

// enqueue adds a task through the API, by default with one attempt.
func (w *world) enqueue(q *pb.NewTask) (id string) {
	w.t.Helper()
	q.Queue, q.Type, q.Payload, q.MaxAttempts = defaultTube, "mail", []byte("x"), new(max(q.GetMaxAttempts(), 1))
	r, err := w.tasks.Enqueue(w.t.Context(), q)
	if err != nil {
		w.t.Fatal(err)
	}
	return r.TaskId
}

func (w *world) wantState(id, want string) {
	w.t.Helper()
	synctest.Wait()
	if task, err := w.tasks.GetTask(w.t.Context(), &pb.TaskRequest{TaskId: id}); task.GetState() != want {
		w.t.Fatalf("got %v, %v; want the state %s", task, err, want)
	}
}
