package kv

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv/resp"
)

const redisName = "redis"

// Redis returns a workload that uses the nodes' Redis ports. Its replies name no log position, so only porcupine checks them. A history
// that has it also needs Type, whose model replays the commands that it causes.
func Redis() models.Type {
	newLoad := func() models.Load { return NewRedisLoad(nil) }
	return models.Type{Name: redisName, Sim: newLoad, Chaos: newLoad}
}

// RedisOp is the Input of one command, or of one transaction. The Output is a resp.Reply.
type RedisOp struct {
	// Commands have one key each, as their first argument. There are several only in a transaction.
	Commands    []resp.Command `json:"commands"`
	Transaction bool           `json:"transaction,omitempty"`
	// Client is the number of the client, and Seq the position among the operations that it sent.
	Client int `json:"client"`
	Seq    int `json:"seq"`
	// Pipelined is set if the operation was sent before the reply to the previous one had arrived.
	Pipelined bool `json:"pipelined,omitempty"`
}

// DataType implements history.Input.
func (RedisOp) DataType() string { return redisName }

// Describe implements history.Input.
func (op RedisOp) Describe() string {
	var lines []string
	for _, command := range op.onTheWire() {
		lines = append(lines, strings.Join(command, " "))
	}
	return strings.Join(lines, "; ")
}

// onTheWire returns the commands to send. The reply to the last one is the operation's result.
func (op RedisOp) onTheWire() []resp.Command {
	if !op.Transaction {
		return op.Commands
	}
	commands := append([]resp.Command{{"MULTI"}}, op.Commands...)
	return append(commands, resp.Command{"EXEC"})
}

// The number of clients of each kind. One more client reads all keys at the end.
const (
	numWriters = 5
	numReaders = 3
	numLockers = 3
	numClients = numWriters + numReaders + numLockers + 1
)

// RedisLoad is the workload of Redis. It works with any server that speaks the Redis protocol.
type RedisLoad struct {
	confirm resp.Command
	dial    func(ctx context.Context, node int) (net.Conn, error)
	clients []*redisClient
	values  *groupPool
	locks   *groupPool
	// shardTimes is set by Judge, for Sequences.
	shardTimes models.ShardTimes
}

// NewRedisLoad returns the workload. confirm is nil, or the resp.Conn.Confirm of all its connections.
func NewRedisLoad(confirm resp.Command) *RedisLoad {
	l := &RedisLoad{confirm: confirm, values: newGroupPool("values", 3), locks: newGroupPool("lock", 1)}
	for i := range numClients {
		l.clients = append(l.clients, &redisClient{load: l, number: i, node: i})
	}
	return l
}

// Prepare implements models.Preparer.
func (l *RedisLoad) Prepare(_ context.Context, proc *models.Process) error {
	l.dial = proc.DialRedis
	return nil
}

// Callers implements models.Load.
func (l *RedisLoad) Callers() (callers []models.Caller) {
	for i, c := range l.clients[:numClients-1] {
		switch {
		case i < numWriters:
			callers = append(callers, models.Caller{Step: c.write})
		case i < numWriters+numReaders:
			callers = append(callers, models.Caller{Step: c.read, ReadOnly: true})
		default:
			callers = append(callers, models.Caller{Step: c.lockOrUnlock})
		}
	}
	return callers
}

// MayFail implements models.FailureAllower. A connection is tied to one node, so a fault of that node fails its commands even if the
// other nodes have a quorum.
func (*RedisLoad) MayFail(op *history.Op) bool { return op.Input.DataType() == redisName }

// Finish implements models.Finisher. It reads all values once more, so that a lost write shows even if it was the last on its key.
func (l *RedisLoad) Finish(_ context.Context, proc *models.Process) (result models.CheckResult) {
	const attempts = 20 // enough to pass the addresses of removed nodes
	reader := l.clients[numClients-1]
	for _, g := range l.values.all {
		read := func() error {
			return reader.send(proc, longTimeout, single("GET", g.key(0)), single("GET", g.key(1)))
		}

		err := read()
		for i := 1; i < attempts && err != nil; i++ {
			err = read()
		}
		if err != nil {
			result.Violations = append(result.Violations, models.Violationf(kindRedis, "cannot read the keys of %s from a healthy cluster: %v", g.tag, err))
			break
		}
	}

	for _, c := range l.clients {
		c.disconnect()
	}
	return result
}

// keysPerGroup is the number of keys that share a hash tag.
const keysPerGroup = 2

// group is a set of keys with one hash tag. Transactions stay within a group, so porcupine can check each group on its own.
type group struct {
	tag           string
	ops, unknowns int // guarded by groupPool.mu
}

func (g *group) key(i int) string { return fmt.Sprintf("{%s}%d", g.tag, i) }

// parseKey is the inverse of group.key.
func parseKey(key string) (tag string, i int) {
	tag, number, _ := strings.Cut(key[1:], "}")
	return tag, int(number[0] - '0')
}

// A group is replaced after this many operations, or operations with an unknown outcome, because both make porcupine slow.
const (
	maxGroupOps      = 400
	maxGroupUnknowns = 3
)

// groupPool has the few groups that clients currently contend for.
type groupPool struct {
	name string

	mu     sync.Mutex
	active []*group
	all    []*group
}

func newGroupPool(name string, size int) *groupPool {
	return &groupPool{name: name, active: make([]*group, size)}
}

// pick returns a random active group, and counts an operation on it.
func (p *groupPool) pick(rng *rand.Rand) *group {
	p.mu.Lock()
	defer p.mu.Unlock()

	i := rng.IntN(len(p.active))
	if g := p.active[i]; g == nil || g.ops >= maxGroupOps || g.unknowns >= maxGroupUnknowns {
		p.active[i] = &group{tag: fmt.Sprint(p.name, "-", len(p.all))}
		p.all = append(p.all, p.active[i])
	}

	p.active[i].ops++
	return p.active[i]
}

// countUnknown counts an operation with an unknown outcome, if tag belongs to an active group.
func (p *groupPool) countUnknown(tag string) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, g := range p.active {
		if g != nil && g.tag == tag {
			g.unknowns++
		}
	}
}

// redisClient is a client with one connection.
type redisClient struct {
	load   *RedisLoad
	number int
	node   int        // the node to connect to
	conn   *resp.Conn // nil while disconnected
	sent   int        // operations so far
	issued int        // unique values so far

	lastSeen map[string]string // the latest value that it has read, by key
	unlock   resp.Command      // releases the lock that it may hold; nil if there is none
}

func single(args ...string) RedisOp { return RedisOp{Commands: []resp.Command{args}} }

// uniqueValue returns a number that no other call returns. The numbers are far apart, so that increments do not make them equal.
func (c *redisClient) uniqueValue() string {
	c.issued++
	return strconv.Itoa((c.issued*numClients + c.number) * 1000)
}

// write sends a command, a transaction, or a pipeline of both.
func (c *redisClient) write(proc *models.Process) error {
	length := 1
	if proc.Rand.IntN(3) == 0 {
		length = 2 + proc.Rand.IntN(4)
	}

	var pipeline []RedisOp
	for range length {
		g := c.load.values.pick(proc.Rand)
		op := RedisOp{Commands: []resp.Command{c.randomCommand(proc.Rand, g)}, Transaction: proc.Rand.IntN(5) == 0}
		for op.Transaction && len(op.Commands) < 3 {
			op.Commands = append(op.Commands, c.randomCommand(proc.Rand, g))
		}
		pipeline = append(pipeline, op)
	}
	return c.step(proc, pipeline...)
}

func (c *redisClient) randomCommand(rng *rand.Rand, g *group) resp.Command {
	key := g.key(rng.IntN(keysPerGroup))
	value := c.uniqueValue()
	expected, ok := c.lastSeen[key]
	if !ok {
		expected = "1" // the result of incrementing an absent key
	}

	commands := []resp.Command{
		{"GET", key}, {"GET", key}, {"GET", key}, {"INCR", key}, {"INCR", key}, {"INCR", key},
		{"SET", key, value}, {"SET", key, value, "GET"}, {"SET", key, value, "NX"}, {"SET", key, value, "XX"}, {"SET", key, value, "IFEQ", expected},
		{"DEL", key}, {"GETDEL", key}, {"DELIFEQ", key, expected},
	}
	return commands[rng.IntN(len(commands))]
}

// read sends a GET. Clients that never write are the ones that stay with a deposed leader, and would see its stale values.
func (c *redisClient) read(proc *models.Process) error {
	g := c.load.values.pick(proc.Rand)
	return c.step(proc, single("GET", g.key(proc.Rand.IntN(keysPerGroup))))
}

// lockOrUnlock alternates between an attempt to acquire a lock and its release. It also releases locks that it did not get, which must
// have no effect, and leaves some locks to expire.
func (c *redisClient) lockOrUnlock(proc *models.Process) error {
	unlock := c.unlock
	c.unlock = nil
	if unlock != nil && proc.Rand.IntN(10) > 0 {
		return c.step(proc, single(unlock...))
	}

	key := c.load.locks.pick(proc.Rand).key(0)
	owner := c.uniqueValue()
	ttlMillis := 100 << proc.Rand.IntN(7)
	c.unlock = resp.Command{"DELIFEQ", key, owner}
	return c.step(proc, single("SET", key, owner, "NX", "PX", strconv.Itoa(ttlMillis)))
}

// longTimeout outlasts an election and the node's own retries. shortTimeout does not, and abandons commands that are in flight.
const (
	longTimeout  = 15 * time.Second
	shortTimeout = 700 * time.Millisecond
)

// step sends a pipeline with a random timeout. Now and then it moves to a random node, because faults drive clients away from theirs.
func (c *redisClient) step(proc *models.Process, pipeline ...RedisOp) error {
	if proc.Rand.IntN(100) == 0 {
		c.disconnect()
		c.node = proc.Rand.IntN(1000)
	}

	timeout := longTimeout
	if proc.Rand.IntN(3) == 0 {
		timeout = shortTimeout
	}
	return c.send(proc, timeout, pipeline...)
}

// send sends operations as one pipeline, and records them in the history. It returns an error unless all succeeded.
func (c *redisClient) send(proc *models.Process, timeout time.Duration, pipeline ...RedisOp) error {
	if err := c.connect(); err != nil {
		c.node++
		return err
	}

	var commands []resp.Command
	pending := make([]*history.Pending, len(pipeline))
	for i, op := range pipeline {
		c.sent++
		op.Client = c.number
		op.Seq = c.sent
		op.Pipelined = i > 0
		pending[i] = proc.History.Begin(proc.Name, op)
		commands = append(commands, op.onTheWire()...)
	}

	replies, connErr := c.conn.Do(timeout, commands...)
	if connErr != nil {
		c.disconnect()
	}

	var errs []error
	end := 0
	for i, op := range pipeline {
		var reply resp.Reply
		var err error
		if end += len(op.onTheWire()); end <= len(replies) {
			reply = replies[end-1]
			err = errorOf(reply)
		} else {
			err = fmt.Errorf("%w: no reply on the connection", client.ErrOutcomeUnknown)
		}

		pending[i].End(reply, client.Trace{}, err)
		c.observe(op, reply, err)
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// unknownOutcomePrefix begins the only error reply after which a command of this workload may have taken effect.
const unknownOutcomePrefix = "-ERR outcome unknown"

// errorOf converts an error reply to the error that history.Pending.End expects. It returns nil for other replies.
func errorOf(reply resp.Reply) error {
	switch {
	case strings.HasPrefix(string(reply), unknownOutcomePrefix):
		return fmt.Errorf("%w: %s", client.ErrOutcomeUnknown, reply)
	case reply.IsError():
		return errors.New(string(reply))
	}
	return nil
}

// observe updates what later operations depend on.
func (c *redisClient) observe(op RedisOp, reply resp.Reply, err error) {
	key := op.Commands[0][1]
	if errors.Is(err, client.ErrOutcomeUnknown) && !op.isRead() {
		tag, _ := parseKey(key)
		c.load.values.countUnknown(tag)
		c.load.locks.countUnknown(tag)
	}

	if value, isValue := strings.CutPrefix(string(reply), "$"); isValue {
		c.lastSeen[key] = value
	}
}

// connect opens a connection unless one is open. It waits for a PING, because a proxy or a frozen process also accepts connections.
func (c *redisClient) connect() error {
	if c.conn != nil {
		return nil
	}

	ctx, cancel := context.WithTimeout(context.Background(), shortTimeout)
	defer cancel()

	conn, err := c.load.dial(ctx, c.node)
	if err != nil {
		return err
	}

	c.conn = resp.NewConn(conn)
	replies, err := c.conn.Do(shortTimeout, resp.Command{"PING"})
	if err == nil {
		err = errorOf(replies[0]) // the node is not ready
	}
	if err != nil {
		c.disconnect()
		return err
	}

	c.conn.Confirm = c.load.confirm
	c.lastSeen = make(map[string]string)
	return nil
}

func (c *redisClient) disconnect() {
	if c.conn != nil {
		_ = c.conn.Close() // it may be broken already
		c.conn = nil
	}
}
