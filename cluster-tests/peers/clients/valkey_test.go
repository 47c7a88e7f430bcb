package clients

import (
	"bufio"
	"bytes"
	"flag"
	"fmt"
	"io"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

var valkeySequences = flag.Int("valkey-sequences", 6, "number of random command sequences to compare with Valkey; odd ones use RESP3")

const pipelinesPerSequence = 200

var timeoutReply = regexp.MustCompile(`^-(LOADING|(ERR|EXECABORT .*) (outcome unknown|not executed))`)

// respReply is a reply as it was sent.
type respReply struct {
	head     string // the first line, and the content of a string
	elements []respReply
}

func (r respReply) String() string {
	var text strings.Builder
	text.WriteString(r.head)
	for _, element := range r.elements {
		text.WriteString(element.String())
	}
	return text.String()
}

// content returns the content of a bulk string.
func (r respReply) content() string {
	_, content, _ := strings.Cut(r.head, "\r\n")
	return strings.TrimSuffix(content, "\r\n")
}

// shape returns the types of the reply and its elements, without their values.
func (r respReply) shape() string {
	shape := r.head[:1]
	for _, element := range r.elements {
		shape += element.shape()
	}
	return shape
}

// respConn is a connection to one of the two servers under comparison. It shares no code with Holdfast's implementation of RESP.
type respConn struct {
	t    *testing.T
	conn net.Conn
	in   *bufio.Reader
	// unavailable is set once a command has timed out in the server, which a stalled machine can cause. No more commands are then sent.
	unavailable error
}

func dialRESP(t *testing.T, addr string) *respConn {
	conn, err := net.Dial("tcp", addr)
	must(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return &respConn{t: t, conn: conn, in: bufio.NewReader(conn)}
}

// send sends the commands as one pipeline, and returns their replies. It returns nil if the server is unavailable.
func (c *respConn) send(commands ...redisCommand) []respReply {
	if c.unavailable != nil {
		return nil
	}

	var request bytes.Buffer
	for _, command := range commands {
		fmt.Fprintf(&request, "*%d\r\n", len(command))
		for _, arg := range command {
			fmt.Fprintf(&request, "$%d\r\n%s\r\n", len(arg), arg)
		}
	}

	// Write in the background, because a server may stop reading until its replies are read. If the write fails, so does the read.
	must(c.t, c.conn.SetDeadline(time.Now().Add(testproc.Timeout)))
	go func() { _, _ = request.WriteTo(c.conn) }()

	replies := make([]respReply, len(commands))
	for i := range replies {
		replies[i] = c.read()
		if timeoutReply.MatchString(replies[i].head) {
			c.unavailable = fmt.Errorf("%s: got %q", commands[i], replies[i])
			return nil
		}
	}
	return replies
}

func (c *respConn) read() respReply {
	line, err := c.in.ReadString('\n')
	must(c.t, err)
	reply := respReply{head: line}
	size, _ := strconv.Atoi(strings.TrimSpace(line[1:])) // only strings and aggregates have one

	switch line[0] {
	case '$', '=':
		if size >= 0 {
			content := make([]byte, size+len("\r\n"))
			_, err := io.ReadFull(c.in, content)
			must(c.t, err)
			reply.head += string(content)
		}
	case '%':
		size *= 2
		fallthrough
	case '*', '~':
		for range size {
			reply.elements = append(reply.elements, c.read())
		}
	}
	return reply
}

// scan runs SCAN until its cursor is 0, and returns the set of keys.
func (c *respConn) scan(options []string) (keys []string) {
	for cursor := "0"; ; {
		replies := c.send(append(redisCommand{"SCAN", cursor}, options...))
		if c.unavailable != nil {
			return nil
		}

		reply := replies[0]
		if !strings.HasPrefix(reply.shape(), "*$*") {
			c.t.Fatalf("SCAN %s %q: got %q, want a cursor and keys", cursor, options, reply)
		}

		for _, key := range reply.elements[1].elements {
			keys = append(keys, key.content())
		}

		if cursor = reply.elements[0].content(); cursor == "0" {
			slices.Sort(keys)
			return slices.Compact(keys)
		}
	}
}

// sameReply reports whether Holdfast's reply matches Valkey's. They must be equal byte for byte, unless they describe the server or
// depend on its clock.
func sameReply(command redisCommand, got, want respReply) bool {
	switch {
	case got.String() == want.String():
		return true
	case got.head[0] == '-' || want.head[0] == '-':
		return false
	case command.is("TTL"):
		return similarTTL(got, want, int64(ttlTolerance.Seconds()))
	case command.is("PTTL"):
		return similarTTL(got, want, ttlTolerance.Milliseconds())
	case command.is("HELLO"):
		return withoutIdentity(got).String() == withoutIdentity(want).String()
	case command.is("TIME", "INFO"), command.is("CLIENT") && command[1] == "ID":
		return got.shape() == want.shape()
	}
	return false
}

// withoutIdentity returns a reply to HELLO in which the values that identify the server or the connection are reduced to their types.
func withoutIdentity(hello respReply) respReply {
	hello.elements = slices.Clone(hello.elements)
	for i := 0; i+1 < len(hello.elements); i += 2 {
		if slices.Contains([]string{"server", "version", "id", "modules"}, hello.elements[i].content()) {
			hello.elements[i+1] = respReply{head: hello.elements[i+1].head[:1]}
		}
	}
	return hello
}

func similarTTL(got, want respReply, tolerance int64) bool {
	var a, b int64
	_, err := fmt.Sscanf(got.head+want.head, ":%d\r\n:%d\r\n", &a, &b)
	return err == nil && a > 0 && b > 0 && max(a, b)-min(a, b) <= tolerance
}

// comparison sends the same commands to Holdfast and to Valkey.
type comparison struct {
	t                *testing.T
	holdfast, valkey *respConn
	history          []string
	succeeded        map[string]bool // the names of the commands that have had a reply other than an error
}

// send sends a pipeline, and fails the test at the first reply that differs.
func (c *comparison) send(commands ...redisCommand) {
	gotReplies := c.holdfast.send(commands...)
	if c.holdfast.unavailable != nil {
		return
	}
	wantReplies := c.valkey.send(commands...)

	var queued []redisCommand
	for i, command := range commands {
		got, want := gotReplies[i], wantReplies[i]
		c.history = append(c.history, fmt.Sprintf("%s: %.100q", command, want))

		// The elements of the reply to EXEC are the replies to the queued commands.
		if command.is("EXEC") && got.head == want.head {
			for j := range want.elements {
				c.expectSame(queued[j], got.elements[j], want.elements[j])
			}
		} else {
			c.expectSame(command, got, want)
		}

		switch {
		case want.head == "+QUEUED\r\n":
			queued = append(queued, command)
		case command.is("EXEC", "DISCARD"):
			queued = nil
		}
	}
}

func (c *comparison) expectSame(command redisCommand, got, want respReply) {
	if !sameReply(command, got, want) {
		c.t.Fatalf("after\n%s\n\n%s\ngot  %.300q\nwant %.300q", testproc.Tail(strings.Join(c.history, "\n"), 40), command, got, want)
	}
	if want.head[0] != '-' && want.head != "+QUEUED\r\n" {
		c.succeeded[strings.ToUpper(command[0])] = true
	}
}

func (c *comparison) scan(options []string) {
	got := c.holdfast.scan(options)
	want := c.valkey.scan(options)
	if c.holdfast.unavailable == nil && !slices.Equal(got, want) {
		c.t.Fatalf("SCAN with %q: got %q, want %q", options, got, want)
	}
}

// runSequence compares the replies to one random sequence, and the state that it leaves.
func (c *comparison) runSequence(seed uint64) {
	c.send(words("GET a"), words("PING"), words("HELLO 3"), words("AUTH wrong"))
	if seed%2 == 0 {
		c.send(words("AUTH " + adminKey))
	} else {
		c.send(words("HELLO 3 AUTH default " + adminKey + " SETNAME test"))
	}

	// Delete what earlier sequences have left. The replies may differ, if one of them has failed.
	for _, database := range redisDatabases {
		reset := []redisCommand{{"SELECT", database}, append(redisCommand{"DEL"}, redisKeys...)}
		c.holdfast.send(reset...)
		c.valkey.send(reset...)
	}

	g := newRedisGenerator(seed)
	for range pipelinesPerSequence {
		c.send(g.pipeline()...)
		if g.oneIn(8) {
			c.scan(g.scanOptions())
		}
	}

	for _, database := range redisDatabases {
		c.send(redisCommand{"SELECT", database}, append(redisCommand{"MGET"}, redisKeys...))
		c.scan(nil)
		for _, key := range redisKeys {
			c.send(redisCommand{"PTTL", key})
		}
	}
	c.send(words("INFO server"), words("QUIT"))
}

func startValkey(t *testing.T) (addr string) {
	testenv.RequireBinary(t, "valkey-server")
	addr = freeAddrs(t, 1)[0]
	cmd := exec.CommandContext(t.Context(), "valkey-server", "--bind", "127.0.0.1", "--port", fmt.Sprint(portOf(addr)), "--save", "", "--requirepass", adminKey)
	cmd.Dir = t.TempDir()
	testproc.MustStart(t, cmd).AwaitLog(t, "Ready to accept connections")
	return addr
}

func TestRedisRepliesMatchValkey(t *testing.T) {
	valkey := startValkey(t)
	n := startNode(t, build(t), "n1", append(redisFlags(t), "--bootstrap", "--shards", "3")...)
	holdfast := n.Addr(t, "redis")
	createRedisKey(t, n) // returns once the node accepts the admin key

	succeeded := make(map[string]bool)
	for seed := range *valkeySequences {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			eventually(t, "run the sequence without a timeout", func() error {
				c := &comparison{t: t, holdfast: dialRESP(t, holdfast), valkey: dialRESP(t, valkey), succeeded: succeeded}
				c.runSequence(uint64(seed))
				return c.holdfast.unavailable
			})
		})
	}

	const supported = `HELLO AUTH SELECT PING ECHO QUIT INFO TIME CLIENT GET GETEX GETDEL SET SETEX PSETEX SETNX STRLEN INCR INCRBY DECR DECRBY
		DELIFEQ DEL UNLINK EXISTS TYPE EXPIRE PEXPIRE EXPIREAT PEXPIREAT PERSIST TTL PTTL MGET MSET MULTI DISCARD`
	for name := range strings.FieldsSeq(supported) {
		if !succeeded[name] {
			t.Errorf("no sequence compared a successful %s", name)
		}
	}

	for _, difference := range intendedDifferences {
		t.Run(difference.reason, func(t *testing.T) {
			expectLastReply(t, holdfast, difference.commands, difference.holdfast)
			expectLastReply(t, valkey, difference.commands, difference.valkey)
		})
	}
}

// expectLastReply sends commands on a new connection, and checks how the reply to the last one begins.
func expectLastReply(t *testing.T, addr string, commands []redisCommand, want string) {
	var replies []respReply
	eventually(t, "send the commands without a timeout", func() error {
		c := dialRESP(t, addr)
		c.send(redisCommand{"AUTH", adminKey})
		replies = c.send(commands...)
		return c.unavailable
	})

	if got := replies[len(replies)-1].String(); !strings.HasPrefix(got, want) {
		t.Errorf("got %.200q, want it to begin with %q", got, want)
	}
}

// intendedDifferences lists what the random sequences avoid, with the beginning of each server's reply to the last command.
var intendedDifferences = []struct {
	reason           string
	commands         []redisCommand
	holdfast, valkey string
}{
	{"a transaction has one routing key", []redisCommand{{"MULTI"}, {"GET", "a"}, {"GET", "b"}, {"EXEC"}}, "-CROSSSLOT", "*2"},
	{"a key has at most 1 KiB", []redisCommand{{"SET", strings.Repeat("k", 1025), "x"}}, "-ERR", "+OK"},
	{"a value has at most 192 KiB", []redisCommand{{"SET", "large", strings.Repeat("v", 192<<10+1)}}, "-ERR", "+OK"},
	{"a transaction has at most 1,000 commands", append([]redisCommand{{"MULTI"}}, slices.Repeat([]redisCommand{{"PING"}}, 1001)...), "-ERR", "+QUEUED"},
	{"SCAN is not part of transactions", []redisCommand{{"MULTI"}, {"SCAN", "0"}}, "-ERR Command 'scan' not allowed", "+QUEUED"},
	{"AUTH is not part of transactions", []redisCommand{{"MULTI"}, {"AUTH", adminKey}}, "-ERR Command 'auth' not allowed", "+QUEUED"},
	{"HELLO is not part of transactions", []redisCommand{{"MULTI"}, {"HELLO"}}, "-ERR Command 'hello' not allowed", "+QUEUED"},
	{"the API key alone identifies the user", []redisCommand{{"AUTH", "ann", adminKey}}, "+OK", "-WRONGPASS"},
	{"COMMAND DOCS is empty", []redisCommand{{"COMMAND", "DOCS", "GET"}}, "*0", "*2"},
	{"CLIENT has few subcommands", []redisCommand{{"CLIENT", "LIST"}}, "-ERR unknown subcommand", "$"},
	{"there are only strings", []redisCommand{{"HGET", "hash", "field"}}, "-ERR unknown command", "$-1"},
	{"there is no Lua", []redisCommand{{"EVAL", "return 1", "0"}}, "-ERR unknown command", ":1"},
	{"there is no WATCH", []redisCommand{{"WATCH", "a"}}, "-ERR unknown command", "+OK"},
	{"there is no FLUSHDB", []redisCommand{{"FLUSHDB"}}, "-ERR unknown command", "+OK"},
}
