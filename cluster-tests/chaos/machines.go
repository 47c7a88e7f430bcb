package chaos

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// This file contains the faults that simulate slow, resource-starved or damaged machines.

// A slow node alternates between running for slowWork and being stopped for slowPause.
const (
	slowPause = 180 * time.Millisecond
	slowWork  = 20 * time.Millisecond
)

// slow lets a node run for only a tenth of the time, by pausing and resuming its process.
func (r *run) slow(n *Node) (func() error, error) {
	r.describe(fmt.Sprintf("%s runs for %v, then stops for %v, and so on", n.Name, slowWork, slowPause), n)
	ctx, cancel := context.WithCancel(context.Background())
	var pulsing sync.WaitGroup
	pulsing.Go(func() {
		for ctx.Err() == nil {
			n.Pause()
			time.Sleep(slowPause)
			n.Resume()
			time.Sleep(slowWork)
		}
	})
	return func() error { cancel(); pulsing.Wait(); return nil }, nil
}

// hotCallers is the number of clients that use only the hot key.
const hotCallers = 128

// heatShard makes many clients use the same key. The other shards must keep serving their clients.
func (r *run) heatShard() (func() error, error) {
	hot := uint32(1 + r.rng.IntN(r.c.opts.Shards))
	r.describe(fmt.Sprintf("%d clients use one key of shard %d", hotCallers, hot))
	ctx, cancel := context.WithCancel(context.Background())
	begun := r.w.now()

	var calling sync.WaitGroup
	overloaders := r.w.loads.Overloaders()
	for i := range hotCallers {
		part := overloaders[i%len(overloaders)]
		calling.Go(func() {
			for ctx.Err() == nil {
				part.HitHotKey(ctx, r.w.clients[0], hot) // any of these calls may be rejected
			}
		})
	}

	return func() error {
		cancel()
		calling.Wait()
		served := make(map[uint32]int)
		seconds := (r.w.now() - begun).Seconds()

		for _, o := range r.w.history.Ops() {
			if o.Outcome == history.Definite && o.Return > begun {
				served[o.Trace.Shard]++
			}
		}

		for shard := uint32(1); shard <= uint32(r.c.opts.Shards); shard++ {
			if float64(served[shard]) < minOpsPerSecond/4*seconds {
				r.violate("while shard %d was hot, shard %d served %d operations in %.1f s", hot, shard, served[shard], seconds)
			}
		}
		return nil
	}, nil
}

// limitFiles prevents a node from opening more file descriptors, and then opens connections to it. The node is allowed to exit.
func (r *run) limitFiles(n *Node) (func() error, error) {
	open, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", n.pid()))
	if err != nil {
		return nil, err
	}

	r.describe(fmt.Sprintf("%s has %d file descriptors and cannot open more", n.Name, len(open)), n)
	n.expectExit()

	// Lower only the soft limit, because raising the hard limit again would need privileges.
	limit := func(files string) error {
		return shell("prlimit", "--pid", strconv.Itoa(n.pid()), "--nofile="+files+":")
	}
	if err := limit(strconv.Itoa(len(open))); err != nil {
		return nil, err
	}

	var conns []net.Conn
	for range 20 {
		d := net.Dialer{Timeout: time.Second}
		if c, err := d.Dial("tcp", n.GRPC); err == nil {
			conns = append(conns, c)
		}
	}

	return func() error {
		for _, c := range conns {
			_ = c.Close()
		}

		if n.Running() {
			if err := limit(strconv.Itoa(10 * len(open))); err != nil && n.Running() {
				return err
			}
		}
		return n.revive()
	}, nil
}

// corruptionStride is the distance between corrupted bytes in a file.
const corruptionStride = 4096

// corruptState simulates bit rot in the stored state of a stopped node. No later than the next checksum comparison
// between replicas, the node must report the corruption and exit. Its data is then deleted, and it rejoins as a new node.
func (r *run) corruptState() (func() error, error) {
	n := r.c.Nodes[r.rng.IntN(len(r.c.Nodes))]
	r.describe("bits rot on "+n.Name, n)

	// Starting the node flushes the state's write-ahead log to SSTables.
	if err := errors.Join(n.Stop(stopTimeout), n.Start(), n.WaitReady(recoveryTimeout), n.Stop(stopTimeout)); err != nil {
		return nil, err
	}

	files, err := filepath.Glob(filepath.Join(n.data, "state", "*.sst"))
	if err != nil || len(files) == 0 {
		return nil, fmt.Errorf("%s has no tables: %w", n.Name, err)
	}

	for _, path := range files {
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}

		for i := corruptionStride / 8; i < len(text); i += corruptionStride {
			text[i] ^= 0x10
		}

		if err := os.WriteFile(path, text, 0o600); err != nil {
			return nil, err
		}
	}

	logBefore, err := os.ReadFile(n.log)
	if err != nil {
		return nil, err
	}

	return func() error {
		if err := n.Start(); err != nil {
			return err
		}

		select {
		case <-n.expectExit():
		case <-time.After(4 * checksumInterval):
			return fmt.Errorf("%s still runs with %d damaged tables", n.Name, len(files))
		}

		logAfter, err := os.ReadFile(n.log)
		if err != nil {
			return err
		}

		last := testproc.Tail(string(logAfter[len(logBefore):]), 1)
		if !strings.Contains(strings.ToLower(last), "corrupt") {
			return fmt.Errorf("%s ended, but did not say that its data is corrupt: %s", n.Name, last)
		}

		r.note(fmt.Sprintf("%s rejects its data: %.300s", n.Name, last))
		return r.rejoinEmpty(n)
	}, nil
}

// wipe deletes a node's data. The node rejoins as a new member, because ids are never reused.
func (r *run) wipe() (func() error, error) { return r.wipeOne(r.c.Nodes[r.rng.IntN(len(r.c.Nodes))]) }

func (r *run) wipeOne(n *Node) (func() error, error) {
	r.describe("kill -9 "+n.Name+" and remove its data", n)
	n.Kill()
	return func() error { return r.rejoinEmpty(n) }, nil
}

// rejoinEmpty restarts a node with an empty data directory. The node joins through another node, even if it originally
// bootstrapped the cluster. rejoinEmpty checks that the node gets a new ID, that it replaces its old member entry, and that it serves
// a client that knows no other address.
func (r *run) rejoinEmpty(n *Node) error {
	r.replaced++
	identity := filepath.Join(n.data, "node.json")
	before, err := os.ReadFile(identity)
	if err != nil {
		return err
	}

	if err := os.RemoveAll(n.data); err != nil {
		return err
	}

	n.join = r.joinFlags(n)
	if err := n.Start(); err != nil {
		return err
	}

	if err := n.WaitReady(30 * time.Second); err != nil {
		return err
	}

	after, err := os.ReadFile(identity)
	if err != nil {
		return err
	}
	if bytes.Equal(before, after) {
		return fmt.Errorf("%s came back with its old id but without its data", n.Name)
	}

	s, err := r.c.Status(context.Background())
	if err != nil {
		return err
	}
	if len(s.Nodes) != len(r.c.Nodes) {
		return fmt.Errorf("%s came back as a new node, but now there are %d nodes", n.Name, len(s.Nodes))
	}

	ctx, cancel := context.WithTimeout(context.Background(), 20*time.Second)
	defer cancel()

	cl, err := client.Dial(ctx, client.Config{Addrs: []string{n.GRPC}})
	if err != nil {
		return fmt.Errorf("reach the cluster through the new %s: %w", n.Name, err)
	}
	r.t.Cleanup(func() { _ = cl.Close() }) // keep it open: the final check expects every SDK to have the latest flags

	for _, part := range r.w.loads {
		by := r.w.process(fmt.Sprint("through replacement ", r.replaced), cl, rand.New(rand.NewPCG(r.plan.Seed, uint64(r.replaced))))
		caller := part.Callers()[0]
		err = errors.Join(err, awaitResponse(func() error { return caller.Step(by) }))
	}
	return err
}

// awaitResponse calls step, which runs a random workload operation, and returns an error unless a shard responded. ErrNotFound and
// ErrConflict are valid responses, because the operation may use an item that has expired or changed. Whether such a response was
// correct is verified later, with the rest of the history.
func awaitResponse(step func() error) error {
	const maxSteps = 10
	err := step()

	// Retry after ErrExhausted, which is ambiguous: it can come from a shard (a user has too many sessions), or from a node that sheds
	// load without contacting the shard.
	for steps := 1; steps < maxSteps && errors.Is(err, client.ErrExhausted); steps++ {
		err = step()
	}

	if errors.Is(err, client.ErrNotFound) || errors.Is(err, client.ErrConflict) {
		return nil
	}
	return err
}

// maxJoinKillDelay is the maximum delay before a joining node is killed. By then the node may be a member, hold replicas, or have
// voted.
const maxJoinKillDelay = 3 * time.Second

// join adds a node, kills it while it joins and starts it again.
func (r *run) join() (func() error, error) {
	n := r.c.notJoined[0]
	r.describe(n.Name + " joins, and is killed meanwhile")
	if err := n.Start(); err != nil {
		return nil, err
	}

	r.c.Nodes = append(r.c.Nodes, n)
	r.c.notJoined = r.c.notJoined[1:]
	time.Sleep(time.Duration(r.rng.Int64N(int64(maxJoinKillDelay))))
	n.Kill()
	return n.Start, nil
}

// shortLogEntries is the number of entries that a Raft log keeps after truncation, in histories that make a node fall behind.
const shortLogEntries = 64

// leaveBehind kills a node and keeps it down until the other nodes have truncated the Raft entries that it needs next. The node must
// then catch up from snapshots.
func (r *run) leaveBehind(n *Node) (func() error, error) {
	before := r.countTruncations(r.others(r.indexOf(n)))
	received := r.countInLogs("raft: Installed remote snapshot", r.indexOf(n))
	r.describe("kill -9 "+n.Name+" until the logs are cut", n)
	n.Kill()

	return func() error {
		if err := r.c.wait(90*time.Second, "cut of all logs", func() error {
			for log, count := range r.countTruncations(r.others(r.indexOf(n))) {
				if count == before[log] {
					return fmt.Errorf("%s has not cut its log of shard %d", r.c.Nodes[log.node].Name, log.shard)
				}
			}
			return nil
		}); err != nil {
			return err
		}

		if err := n.Start(); err != nil {
			return err
		}

		return r.c.wait(recoveryTimeout, "complete transfer of states", func() error {
			got := r.countInLogs("raft: Installed remote snapshot", r.indexOf(n)) - received
			if got < r.c.opts.Shards {
				return fmt.Errorf("%s has received %d states of %d shards", n.Name, got, r.c.opts.Shards)
			}
			r.snapshotsReceived += got
			return nil
		})
	}, nil
}

// raftLog is one node's log of one shard.
type raftLog struct{ node, shard int }

// countTruncations counts the truncations of each Raft log on the given nodes. A total would not show that all logs were truncated,
// because a busy log may be truncated twice before another is truncated once.
func (r *run) countTruncations(nodes []int) map[raftLog]int {
	all := make(map[raftLog]int)
	for _, i := range nodes {
		for shard := 1; shard <= r.c.opts.Shards; shard++ {
			text := fmt.Sprintf(`"raft: compacting logs","node":%q,"group":%d,`, r.c.Nodes[i].Name, shard)
			all[raftLog{i, shard}] = r.countInLogs(text, i)
		}
	}
	return all
}

// countInLogs counts the occurrences of a string in the log output of the given nodes.
func (r *run) countInLogs(text string, nodes ...int) (n int) {
	for i, node := range r.c.Nodes {
		if !slices.Contains(nodes, i) {
			continue
		}

		log, err := os.ReadFile(node.log)
		if err != nil {
			r.violate("%v", err)
		}
		n += strings.Count(string(log), text)
	}
	return n
}
