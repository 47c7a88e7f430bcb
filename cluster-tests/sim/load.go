package sim

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strconv"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// clientIPs are the addresses of the SDK hosts. The last is reserved for read-only clients, because an SDK that also
// writes learns of a new leader too quickly to expose stale reads.
var clientIPs = []string{"10.0.1.1", "10.0.1.2", balancedClientIP, "10.0.1.4"}

// balancedClientIP is the host whose SDK connects only to a load balancer, so that most of its operations are relayed.
const balancedClientIP = "10.0.1.3"

// redisClientIP is the host of the clients that use the Redis protocol.
const redisClientIP = "10.0.1.30"

// sinkIP is the address of the workloads' own HTTP servers, which receive outgoing requests from the nodes.
const sinkIP = "10.0.1.20"

// load runs the workloads of all data types and records their history.
type load struct {
	c         *Cluster
	history   *history.History
	clients   []*client.Client
	workloads models.Loads
	servers   models.Servers
}

// startLoad connects the SDKs and prepares the cluster. The caller must close the load even after an error.
func startLoad(ctx context.Context, c *Cluster) (*load, error) {
	l := &load{c: c, history: history.New()}
	for _, ip := range clientIPs {
		dial := c.Dial
		if ip == balancedClientIP {
			dial = c.DialThroughBalancer
		}

		cl, err := dial(ctx, ip)
		if err != nil {
			return l, err
		}
		l.clients = append(l.clients, cl)
	}

	first := l.process("w0", l.clients[0], c.random())
	l.servers.Listen = func() (net.Listener, error) { return c.net.Host(sinkIP).Listen(httpPort) }
	first.Serve = l.servers.Serve

	redisClients := c.net.Host(redisClientIP)
	first.DialRedis = func(ctx context.Context, node int) (net.Conn, error) {
		servers := c.list()
		return redisClients.Dial(ctx, net.JoinHostPort(servers[node%len(servers)].ip, strconv.Itoa(redisPort)))
	}

	for _, t := range c.opts.Types {
		if err := l.workloads.Start(ctx, first, t, t.Sim); err != nil {
			return l, err
		}
	}
	return l, nil
}

func (l *load) process(name string, cl *client.Client, rng *rand.Rand) *models.Process {
	return &models.Process{Name: name, Client: cl, Rand: rng, History: l.history, CallTimeout: randomTimeout}
}

// maxShortTimeout is the upper bound of a short timeout. Some calls get a short timeout on purpose, so that the history contains
// operations with an unknown outcome.
const maxShortTimeout = 500 * time.Millisecond

// randomTimeout returns a random timeout for a call. One call in twenty gets a short one.
func randomTimeout(rng *rand.Rand) time.Duration {
	if rng.IntN(20) == 0 {
		return time.Duration(rng.Int64N(int64(maxShortTimeout)))
	}
	return 30 * time.Second
}

// run runs all clients until ctx is done, and waits for their last calls to return.
func (l *load) run(ctx context.Context) {
	var working sync.WaitGroup
	i := 0
	for number, part := range l.workloads {
		for _, caller := range part.Callers() {
			cl := l.clients[i%(len(l.clients)-1)]
			if caller.ReadOnly {
				cl = l.clients[len(l.clients)-1]
			}

			w := l.process(fmt.Sprintf("w%d", i+1), cl, rand.New(rand.NewPCG(l.c.opts.Seed, uint64(100+i))))
			i++

			working.Go(func() {
				for hurried := 0; ctx.Err() == nil; hurried-- {
					wake := l.c.wakeChan()
					_ = caller.Step(w) // the history records errors
					think := l.c.opts.ThinkTime
					if l.c.opts.BalanceTypes {
						think = l.workloads.Pace(number, l.history.Counts(), think)
					}
					if hurried > 0 {
						think = time.Millisecond
					}

					select {
					case <-time.After(time.Duration(w.Rand.ExpFloat64() * float64(think))):
					case <-wake:
						hurried = burstSteps
					case <-ctx.Done():
					}
				}
			})
		}
	}
	working.Wait()
}

// burstSteps is how many workload steps each client runs in quick succession after wakeClients.
const burstSteps = 4

// wakeClients interrupts the think time of all clients. Without this, few operations would overlap an event that lasts only milliseconds.
func (c *Cluster) wakeClients() { close(*c.wake.Swap(new(make(chan struct{})))) }

// wakeChan returns a channel that the next call of wakeClients closes.
func (c *Cluster) wakeChan() <-chan struct{} { return *c.wake.Load() }

func (l *load) close() error {
	first := l.servers.Close()
	for _, c := range l.clients {
		if err := c.Close(); err != nil && first == nil {
			first = err
		}
	}
	return first
}
