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

// fixture runs a beanstalk server in virtual time and acts as its in-memory listener. synctest fails any test that leaks a
// goroutine.
type fixture struct {
	net.Listener
	t        *testing.T
	cluster  *servetest.Cluster
	server   *Server
	tasks    pb.TasksClient
	incoming chan net.Conn
	closed   sync.Once
	caller   atomic.Pointer[access.Principal]
}

// withServer runs f against a new server, then checks that closing the server releases all memory and tubes.
func withServer(t *testing.T, f func(*testing.T, *fixture)) {
	synctest.Test(t, func(t *testing.T) {
		fx := &fixture{t: t, cluster: servetest.New(t, nil, queues.Type), incoming: make(chan net.Conn)}
		defer fx.cluster.Close()

		fx.tasks = pb.NewTasksClient(fx.cluster.Conn)
		fx.caller.Store(access.Unrestricted(access.LocalName))
		principal := func(context.Context) (*access.Principal, error) { return fx.caller.Load(), nil }
		fx.server = Start(fx, fx.cluster, fx.cluster.Conn, slog.New(slog.NewTextHandler(t.Output(), nil)), Options{Connections: testConnections, Principal: principal})
		defer func() {
			fx.server.Close(context.Background())
			if free := fx.server.memory.TryAcquire(transferMemory); !free || len(fx.server.usage.tubes) > 0 {
				t.Errorf("after Close: all memory is free: %v; tubes in use: %v", free, fx.server.usage.tubes)
			}
		}()
		f(t, fx)
	})
}

func (fx *fixture) Accept() (net.Conn, error) {
	if c, ok := <-fx.incoming; ok {
		return c, nil
	}
	return nil, net.ErrClosed
}

func (fx *fixture) Close() error {
	fx.closed.Do(func() { close(fx.incoming) })
	return nil
}

// duplex is a connection with a separate pipe for each direction, so that a test can close only its write side.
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

func (fx *fixture) dial() *client {
	clientIn, serverOut := net.Pipe()
	serverIn, clientOut := net.Pipe()
	fx.incoming <- duplex{serverIn, serverOut}
	return &client{duplex{clientIn, clientOut}, fx.t, bufio.NewReader(clientIn)}
}

func (c *client) send(text string) {
	c.t.Helper()
	_ = c.SetWriteDeadline(time.Now().Add(time.Second))
	if _, err := io.WriteString(c, text+"\r\n"); err != nil {
		c.t.Fatalf("send %.40q: %v", text, err)
	}
	synctest.Wait()
}

// read returns the next reply without its final CRLF. If the read fails or takes more than 200 ms, it returns the error's text instead.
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

// do sends a command and checks the reply.
func (c *client) do(text, want string) {
	c.t.Helper()
	c.send(text)
	c.expect(want)
}

// wantLines sends a command and checks that its YAML reply contains the given lines.
func (c *client) wantLines(command string, lines ...string) {
	c.t.Helper()
	c.send(command)

	got := c.read()
	for _, line := range lines {
		if !strings.Contains(got, "\n"+line+"\n") {
			c.t.Errorf("%s: got %q, want the line %q", command, got, line)
		}
	}
}

// wantNoReply checks that the server sends nothing for the duration d.
func (c *client) wantNoReply(d time.Duration) {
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

// reservedReply returns the expected reply to reserving a job with the body "x".
func reservedReply(id string) string { return "RESERVED " + id + " 1\r\nx" }

// enqueue adds a task through the API, by default with one attempt.
func (fx *fixture) enqueue(task *pb.NewTask) (id string) {
	fx.t.Helper()
	task.Queue, task.Type, task.Payload, task.MaxAttempts = defaultTube, "mail", []byte("x"), new(max(task.GetMaxAttempts(), 1))
	resp, err := fx.tasks.Enqueue(fx.t.Context(), task)
	if err != nil {
		fx.t.Fatal(err)
	}
	return resp.TaskId
}

func (fx *fixture) wantState(id, want string) {
	fx.t.Helper()
	synctest.Wait()
	if task, err := fx.tasks.GetTask(fx.t.Context(), &pb.TaskRequest{TaskId: id}); task.GetState() != want {
		fx.t.Fatalf("got %v, %v; want the state %s", task, err, want)
	}
}
