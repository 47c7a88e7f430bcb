package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// nemesis is one kind of fault. The term comes from Jepsen.
type nemesis struct {
	name string
	// minDuration is the minimum duration of the fault. The maximum is twice that.
	minDuration time.Duration
	// keepsQuorum is set if every shard keeps a quorum during the fault, so that no operation may fail.
	keepsQuorum bool
	// disks is set if nodes need file systems of their own.
	disks bool
	// checkSupport returns an error if this machine cannot inject the fault. A nil function means that any machine can.
	checkSupport func() error
	// These fields are set if the fault needs a special cluster: one that truncates its Raft logs, one that starts with a single node,
	// or one with a spare node, respectively. Mixed histories exclude such faults.
	needsShortLogs, needsSingleNodeStart, needsSpareNode bool
	// splits is set if the fault splits a shard. Such faults are used only in the split histories.
	splits bool
	// inject injects the fault and returns a function that undoes it.
	inject func(r *run) (undo func() error, err error)
}

// errNotInjected means that a fault was not injected. Such a fault is not counted.
var errNotInjected = errors.New("nothing was done")

// nemeses lists every kind of fault.
var nemeses = []nemesis{
	{name: "kill-leader", minDuration: 2500 * time.Millisecond, keepsQuorum: true, inject: onLeader((*run).killOne)},
	{name: "kill-follower", minDuration: time.Second, keepsQuorum: true, inject: onFollower((*run).killOne)},
	{name: "kill-all", minDuration: time.Millisecond, inject: func(r *run) (func() error, error) { return r.kill(r.c.Nodes...) }},
	{name: "pause-leader", minDuration: 3 * time.Second, keepsQuorum: true, inject: onLeader((*run).pause)},
	{name: "pause-follower", minDuration: 3 * time.Second, keepsQuorum: true, inject: onFollower((*run).pause)},
	{name: "partition-leader", minDuration: 4 * time.Second, keepsQuorum: true, inject: onLeader((*run).isolate)},
	{name: "vanish-leader", minDuration: 4 * time.Second, keepsQuorum: true, inject: onLeader((*run).vanish)},
	{name: "partition-minority", minDuration: 4 * time.Second, keepsQuorum: true, inject: (*run).partitionMinority},
	{name: "partition-one-way", minDuration: 4 * time.Second, keepsQuorum: true, inject: onLeader((*run).cutOneWay)},
	{name: "partition-partial", minDuration: 4 * time.Second, keepsQuorum: true, inject: onLeader((*run).cutPartially)},
	{name: "bad-network", minDuration: 4 * time.Second, inject: (*run).impairAll},
	{name: "transfer", minDuration: 10 * time.Millisecond, keepsQuorum: true, inject: (*run).transfer},
	{name: "rolling-restart", minDuration: time.Millisecond, keepsQuorum: true, inject: (*run).rollingRestart},
	{name: "disk-full", minDuration: 2 * time.Second, keepsQuorum: true, disks: true, checkSupport: checkDiskSupport, inject: onLeader((*run).fillDisk)},
	{name: "disk-hang", minDuration: 5 * time.Second, keepsQuorum: true, disks: true, checkSupport: checkDiskSupport, inject: onLeader((*run).hangDisk)},
	{name: "slow-follower", minDuration: 4 * time.Second, keepsQuorum: true, inject: onFollower((*run).slow)},
	{name: "hot-shard", minDuration: 3 * time.Second, keepsQuorum: true, inject: (*run).heatShard},
	{name: "fd-limit", minDuration: 4 * time.Second, keepsQuorum: true, inject: onLeader((*run).limitFiles)},
	{name: "out-of-memory", minDuration: 2500 * time.Millisecond, keepsQuorum: true, checkSupport: checkMemoryLimitSupport, inject: onLeader((*run).starveMemory)},
	{name: "wipe", minDuration: time.Second, keepsQuorum: true, inject: (*run).wipe},
	{name: "bit-rot", minDuration: time.Millisecond, keepsQuorum: true, inject: (*run).corruptState},
	{name: "fall-behind", minDuration: time.Millisecond, keepsQuorum: true, needsShortLogs: true, inject: onFollower((*run).leaveBehind)},
	{name: "replace", minDuration: time.Millisecond, keepsQuorum: true, needsSpareNode: true, inject: (*run).replaceLiveNode},
	{name: "join", minDuration: time.Millisecond, needsSingleNodeStart: true, inject: (*run).join},
	{name: "split", minDuration: time.Millisecond, keepsQuorum: true, splits: true, inject: (*run).splitAlone},
	{name: "split-kill-leader", minDuration: 2500 * time.Millisecond, keepsQuorum: true, splits: true, inject: faultDuringSplit((*run).killOne)},
	{name: "split-kill-all", minDuration: time.Millisecond, splits: true, inject: faultDuringSplit(func(r *run, _ *Node) (func() error, error) { return r.kill(r.c.Nodes...) })},
	{name: "split-partition", minDuration: 4 * time.Second, keepsQuorum: true, splits: true, inject: faultDuringSplit((*run).isolate)},
	{name: "split-wipe", minDuration: time.Second, keepsQuorum: true, splits: true, inject: faultDuringSplit((*run).wipeOne)},
	{name: "split-absent", minDuration: time.Second, keepsQuorum: true, splits: true, inject: splitDuringFault(onFollower((*run).killOne))},
	{name: "split-fall-behind", minDuration: time.Millisecond, keepsQuorum: true, splits: true, needsShortLogs: true, inject: splitDuringFault(onFollower((*run).leaveBehind))},
}

// nemesesOf returns the faults with the given names.
func nemesesOf(kinds []string) (list []nemesis, err error) {
	for _, kind := range kinds {
		i := slices.IndexFunc(nemeses, func(n nemesis) bool { return n.name == kind })
		if i < 0 {
			return nil, fmt.Errorf("no fault is named %q", kind)
		}
		list = append(list, nemeses[i])
	}
	return list, nil
}

func names(nodes []*Node) string {
	var list []string
	for _, n := range nodes {
		list = append(list, n.Name)
	}
	return strings.Join(list, " ")
}

// kill sends SIGKILL to processes. Undoing the fault restarts them.
func (r *run) kill(nodes ...*Node) (func() error, error) {
	r.describe("kill -9 "+names(nodes), nodes...)
	var exited []<-chan struct{}
	for _, n := range nodes {
		exited = append(exited, n.killNow())
	}

	for _, e := range exited {
		<-e
	}

	return func() error {
		var errs []error
		for _, n := range nodes {
			errs = append(errs, n.Start())
		}
		return errors.Join(errs...)
	}, nil
}

func (r *run) killOne(n *Node) (func() error, error) { return r.kill(n) }

func (r *run) pause(n *Node) (func() error, error) {
	r.describe("SIGSTOP "+n.Name, n)
	n.Pause()
	return func() error { n.Resume(); return nil }, nil
}

// separate cuts all links between the nodes in a and the nodes in b, in both directions. Both hold node indexes.
func (r *run) separate(a, b []int) error {
	var errs []error
	for _, i := range a {
		for _, j := range b {
			errs = append(errs, r.c.net.cut(i, j), r.c.net.cut(j, i))
		}
	}
	return errors.Join(errs...)
}

// others returns the indexes of all nodes except n.
func (r *run) others(n int) (list []int) {
	for i := range r.c.Nodes {
		if i != n {
			list = append(list, i)
		}
	}
	return list
}

func (r *run) isolate(n *Node) (func() error, error) {
	r.describe(n.Name+" is cut off from all others", n)
	return r.c.net.heal, r.separate([]int{r.indexOf(n)}, r.others(r.indexOf(n)))
}

// vanish makes a node look like a machine that has lost power. Its connections go silent, whereas those of a killed process
// would be closed.
func (r *run) vanish(n *Node) (func() error, error) {
	r.describe(n.Name+" is cut off from nodes and clients", n)
	return r.c.net.heal, r.separate([]int{r.indexOf(n)}, append(r.others(r.indexOf(n)), clientsIndex))
}

// partitionMinority partitions a random minority of the nodes from the rest.
func (r *run) partitionMinority() (func() error, error) {
	order := r.rng.Perm(len(r.c.Nodes))
	minority := order[:(len(order)-1)/2]
	var cut []*Node
	for _, i := range minority {
		cut = append(cut, r.c.Nodes[i])
	}

	r.describe("a majority is cut off from "+names(cut), cut...)
	return r.c.net.heal, r.separate(minority, order[len(minority):])
}

// cutOneWay creates an asymmetric partition in which a leader can only send or only receive.
func (r *run) cutOneWay(n *Node) (func() error, error) {
	me := r.indexOf(n)
	mute := r.rng.IntN(2) == 0
	text := " can only send"
	if mute {
		text = " can only receive"
	}

	r.describe(n.Name+text, n)
	var errs []error
	for _, i := range r.others(me) {
		if mute {
			errs = append(errs, r.c.net.cut(me, i))
		} else {
			errs = append(errs, r.c.net.cut(i, me))
		}
	}

	return r.c.net.heal, errors.Join(errs...)
}

// cutPartially cuts the link between a leader and one follower. Both still reach all others.
func (r *run) cutPartially(n *Node) (func() error, error) {
	others := r.others(r.indexOf(n))
	other := others[r.rng.IntN(len(others))]
	r.describe(n.Name+" and "+r.c.Nodes[other].Name+" cannot reach each other", n)
	return r.c.net.heal, r.separate([]int{r.indexOf(n)}, []int{other})
}

func (r *run) impairAll() (func() error, error) {
	r.describe("all links are bad")
	var errs []error
	for i := range r.c.Nodes {
		for _, j := range r.others(i) {
			errs = append(errs, r.c.net.impair(i, j))
		}
	}
	return r.c.net.heal, errors.Join(errs...)
}

// transfer moves the leadership of one shard.
func (r *run) transfer() (func() error, error) {
	leads, err := r.awaitLeaders()
	if err != nil {
		return nil, err
	}

	shard := uint32(1 + r.rng.IntN(r.c.opts.Shards))
	var to []*Node
	for _, n := range r.c.Nodes {
		if !slices.Contains(leads[n], shard) && n.Running() {
			to = append(to, n)
		}
	}

	target := to[r.rng.IntN(len(to))]
	r.describe(fmt.Sprintf("leadership of shard %d moves to %s", shard, target.Name))
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()

	begun := r.w.now()
	_, err = pb.NewClusterClient(r.w.clients[0].Conn()).TransferLeader(ctx, &pb.TransferLeaderRequest{Shard: shard, Node: target.Name})
	if err != nil { // for example because the target's log lags behind
		return nil, fmt.Errorf("%w: a transfer was rejected: %w", errNotInjected, err)
	}

	r.recordHandover(begun, shard)
	return func() error { return nil }, nil
}

// rollingRestart restarts the nodes one at a time with SIGTERM, and waits for the cluster to be healthy after each.
func (r *run) rollingRestart() (func() error, error) {
	r.describe("SIGTERM and start of every node, one after the other")
	for _, i := range r.rng.Perm(len(r.c.Nodes)) {
		n := r.c.Nodes[i]
		leads, err := r.awaitLeaders()
		if err != nil {
			return nil, err
		}

		begun := r.w.now()
		if err := n.Stop(20 * time.Second); err != nil {
			return nil, err
		}

		r.recordHandover(begun, leads[n]...)
		if err := n.Start(); err != nil {
			return nil, err
		}

		if err := n.WaitReady(30 * time.Second); err != nil {
			return nil, err
		}
		if err := r.c.WaitHealthy(30 * time.Second); err != nil {
			return nil, err
		}
	}

	return func() error { return nil }, nil
}

// fillDisk fills a leader's disk. The node is allowed to exit.
func (r *run) fillDisk(n *Node) (func() error, error) {
	// A node with a nearly full disk truncates its Raft logs, but the replay check needs one node with complete logs. If n is the
	// last such node, fill the disk of another.
	others := slices.DeleteFunc(slices.Clone(r.c.Nodes), func(o *Node) bool { return o == n })
	if !slices.ContainsFunc(others, func(o *Node) bool { return !o.shortLogs }) {
		n = others[r.rng.IntN(len(others))]
	}

	n.shortLogs = true
	r.describe("the disk of "+n.Name+" is full", n)
	n.expectExit()

	return func() error {
		if err := n.disk.free(); err != nil {
			return err
		}
		return n.revive()
	}, n.disk.fill()
}

// hangDisk blocks all disk writes of a leader. The node is allowed to exit.
func (r *run) hangDisk(n *Node) (func() error, error) {
	r.describe("the disk of "+n.Name+" hangs", n)
	n.expectExit()

	return func() error {
		if err := n.disk.thaw(); err != nil {
			return err
		}
		return n.revive()
	}, n.disk.freeze()
}

// revive restarts the node's process if it has exited. From then on, the process is expected to keep running.
func (n *Node) revive() error {
	select {
	case <-n.expectExit():
	case <-time.After(2 * time.Second): // the process may be about to exit
	}

	if !n.Running() {
		return n.Start()
	}

	n.mu.Lock()
	defer n.mu.Unlock()
	n.exitExpected = false
	return nil
}

// onLeader returns a fault that calls inject on a random node that leads a shard.
func onLeader(inject func(*run, *Node) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		leads, err := r.awaitLeaders()
		if err != nil {
			return nil, err
		}

		var list []*Node
		for _, n := range r.c.Nodes {
			if len(leads[n]) > 0 && n.Running() {
				list = append(list, n)
			}
		}

		if len(list) == 0 {
			return nil, errors.New("no running node leads a shard")
		}
		return inject(r, list[r.rng.IntN(len(list))])
	}
}

// onFollower returns a fault that calls inject on the node that leads the fewest shards.
func onFollower(inject func(*run, *Node) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		leads, err := r.awaitLeaders()
		if err != nil {
			return nil, err
		}
		return inject(r, slices.MinFunc(r.c.Nodes, func(a, b *Node) int { return len(leads[a]) - len(leads[b]) }))
	}
}

// awaitLeaders waits until every shard has a leader and returns the shards that each node leads.
func (r *run) awaitLeaders() (leads map[*Node][]uint32, err error) {
	err = r.c.wait(recoveryTimeout, "leader of every shard", func() error {
		if leads, err = r.c.Leaders(context.Background()); err != nil {
			return err
		}

		n := 0
		for _, shards := range leads {
			n += len(shards)
		}

		if n != r.c.opts.Shards {
			return fmt.Errorf("%d of %d shards have a leader", n, r.c.opts.Shards)
		}
		return nil
	})

	return leads, err
}

func (r *run) indexOf(n *Node) int { return slices.Index(r.c.Nodes, n) }

// randomDuration returns a random duration between d and 2d.
func randomDuration(rng *rand.Rand, d time.Duration) time.Duration {
	return d + time.Duration(rng.Int64N(int64(d)+1))
}
