package redis

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/audit"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/kv"
)

// node is an in-memory cluster with a Redis listener, running in synctest's virtual time.
type node struct {
	*servetest.Cluster
	t        *testing.T
	listener *memnet.Listener
	budget   *budget.Budget
	stop     func(context.Context)

	frames, largestResults atomic.Int64 // of the listener's commands
	queries                atomic.Int64
	isCutOff               atomic.Bool
	// nextQueryDelay is how long the next query takes, as a time.Duration.
	nextQueryDelay atomic.Int64
	// clockAhead is how far the node's clock is ahead of shard time.
	clockAhead time.Duration
}

const budgetBytes = 32 << 20

// withNode runs test on a node that needs no password.
func withNode(t *testing.T, test func(*node)) { runNode(t, false, test) }

func runNode(t *testing.T, needsPassword bool, test func(*node)) {
	synctest.Test(t, func(t *testing.T) {
		n := &node{t: t, listener: memnet.Listen(64 << 10), budget: budget.New(budgetBytes)}
		n.Cluster = servetest.New(t, nil, kv.Type, audit.Type, keys.Type(keys.Options{}))
		defer n.Close()

		env := n.Server.PasswordEnv(new(Flags).Listeners()[0].Password, n.listener, needsPassword)
		env.Node = n
		env.Budget = n.budget
		env.Serving = n.serving
		n.stop = start(env)

		defer func() {
			n.stop(t.Context())
			if used := n.budget.Usage().Used; used != 0 {
				t.Errorf("%d bytes are still reserved", used)
			}
		}()
		test(n)
	})
}

func (n *node) serving() error {
	if n.isCutOff.Load() {
		return serve.ErrNoTopology
	}
	return nil
}

// DataTime is the clock of serve.Now.
func (n *node) DataTime() time.Time { return time.Now().Add(n.clockAhead) }

func (n *node) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	n.frames.Add(1)
	out, err := n.Cluster.Do(ctx, group, calls)

	var size int64
	for _, r := range out.Results {
		size += int64(len(r.Body))
	}
	n.largestResults.Store(max(size, n.largestResults.Load()))
	return out, err
}

func (n *node) Query(ctx context.Context, group uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	n.queries.Add(1)
	time.Sleep(time.Duration(n.nextQueryDelay.Swap(0)))
	return n.Cluster.Query(ctx, group, calls)
}

// rest sends a REST request that must succeed.
func (n *node) rest(method, path, body string) map[string]any {
	n.t.Helper()
	status, resp := n.REST(method, "/api/v1/"+path, body)
	if status != 200 {
		n.t.Fatalf("%s %s: got %d %v", method, path, status, resp)
	}
	return resp
}

// key creates an API key, and returns its secret.
func (n *node) key(name, grant string) string {
	return fmt.Sprint(n.rest("POST", "keys", fmt.Sprintf(`{"name": %q, "grants": [%q]}`, name, grant))["secret"])
}

type client struct {
	net.Conn
	t  *testing.T
	in *bufio.Reader
}

func (n *node) dial() *client {
	conn, err := n.listener.DialContext(n.t.Context())
	if err != nil {
		n.t.Fatal(err)
	}
	n.t.Cleanup(func() { _ = conn.Close() })
	return &client{conn, n.t, bufio.NewReader(conn)}
}

func encode(args ...string) string {
	var text strings.Builder
	fmt.Fprintf(&text, "*%d\r\n", len(args))
	for _, arg := range args {
		fmt.Fprintf(&text, "$%d\r\n%s\r\n", len(arg), arg)
	}
	return text.String()
}

// send ignores errors, because the next read shows that the connection is closed.
func (c *client) send(text string) { _, _ = io.WriteString(c, text) }

const closed = "(closed)"

// read returns the next reply: a string without its header, an array or a map in brackets, and anything else as it was sent.
func (c *client) read() string {
	line, err := c.in.ReadString('\n')
	if err != nil {
		return closed
	}

	line = strings.TrimSuffix(line, "\r\n")
	size, _ := strconv.Atoi(line[1:])
	switch {
	case (line[0] == '$' || line[0] == '=') && size >= 0:
		value := make([]byte, size+2)
		if _, err := io.ReadFull(c.in, value); err != nil {
			return closed
		}
		return string(value[:size])
	case line[0] == '%':
		size *= 2
	case line[0] != '*':
		return line
	}

	items := make([]string, size)
	for i := range items {
		items[i] = c.read()
	}
	return "[" + strings.Join(items, " ") + "]"
}

func (c *client) do(args ...string) string {
	c.send(encode(args...))
	return c.read()
}

// expect reads one reply for each of the given ones. A reply that ends in "…" is a prefix.
func (c *client) expect(replies ...string) {
	c.t.Helper()
	for i, want := range replies {
		prefix, isPrefix := strings.CutSuffix(want, "…")
		if got := c.read(); got != want && (!isPrefix || !strings.HasPrefix(got, prefix)) {
			c.t.Fatalf("reply %d is %.200q, want %.200q", i+1, got, want)
		}
	}
}

// run sends a script as one pipeline. Each line has an inline command, "=>", and the expected reply.
func (c *client) run(script string) {
	c.t.Helper()
	var pipeline strings.Builder
	var replies []string
	for line := range strings.Lines(strings.TrimSpace(script)) {
		command, reply, _ := strings.Cut(line, "=>")
		pipeline.WriteString(command + "\r\n")
		replies = append(replies, strings.TrimSpace(reply))
	}

	c.send(pipeline.String())
	c.expect(replies...)
}
