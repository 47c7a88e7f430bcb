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

// nemesis is one kind of fault.
type nemesis struct {
	name string
	// hold is the minimum duration of the fault. The maximum is twice that.
	hold time.Duration
	// serving is set if a majority of every shard stays up and connected, so that no operation may fail.
	serving bool
	// disks is set if nodes need file systems of their own.
	disks bool
	// needs returns an error if this machine cannot inject the fault. A nil function means that any machine can.
	needs func() error
	// behind is set if the logs must be truncated, grows if the history starts with a single node, and spare if it needs a spare
	// machine. Mixed histories exclude these faults.
	behind, grows, spare bool
	// splits is set if a shard splits. These faults happen only in the histories of splits.
	splits bool
	// strike injects the fault and returns a function that undoes it.
	strike func(r *run) (end func() error, err error)
}

// errNothingDone means that a fault was not injected. Such a fault is not counted.
var errNothingDone = errors.New("nothing was done")

// nemeses are all kinds of faults, by name.
var nemeses = []nemesis{
	{name: "kill-leader", hold: 2500 * time.Millisecond, serving: true, strike: onLeader((*run).killOne)},
	{name: "kill-follower", hold: time.Second, serving: true, strike: onFollower((*run).killOne)},
	{name: "kill-all", hold: time.Millisecond, strike: func(r *run) (func() error, error) { return r.kill(r.c.Nodes...) }},
	{name: "pause-leader", hold: 3 * time.Second, serving: true, strike: onLeader((*run).pause)},
	{name: "pause-follower", hold: 3 * time.Second, serving: true, strike: onFollower((*run).pause)},
	{name: "partition-leader", hold: 4 * time.Second, serving: true, strike: onLeader((*run).isolate)},
	{name: "vanish-leader", hold: 4 * time.Second, serving: true, strike: onLeader((*run).vanish)},
	{name: "partition-minority", hold: 4 * time.Second, serving: true, strike: (*run).splitMinority},
	{name: "partition-one-way", hold: 4 * time.Second, serving: true, strike: onLeader((*run).cutOneWay)},
	{name: "partition-partial", hold: 4 * time.Second, serving: true, strike: onLeader((*run).cutPartially)},
	{name: "bad-network", hold: 4 * time.Second, strike: (*run).impairAll},
	{name: "transfer", hold: 10 * time.Millisecond, serving: true, strike: (*run).transfer},
	{name: "rolling-restart", hold: time.Millisecond, serving: true, strike: (*run).rollingRestart},
	{name: "disk-full", hold: 2 * time.Second, serving: true, disks: true, needs: missingForDisks, strike: onLeader((*run).fillDisk)},
	{name: "disk-hang", hold: 5 * time.Second, serving: true, disks: true, needs: missingForDisks, strike: onLeader((*run).hangDisk)},
	{name: "slow-follower", hold: 4 * time.Second, serving: true, strike: onFollower((*run).slow)},
	{name: "hot-shard", hold: 3 * time.Second, serving: true, strike: (*run).heatShard},
	{name: "fd-limit", hold: 4 * time.Second, serving: true, strike: onLeader((*run).limitFiles)},
	{name: "out-of-memory", hold: 2500 * time.Millisecond, serving: true, needs: missingForMemory, strike: onLeader((*run).starveMemory)},
	{name: "wipe", hold: time.Second, serving: true, strike: (*run).wipe},
	{name: "bit-rot", hold: time.Millisecond, serving: true, strike: (*run).corruptState},
	{name: "fall-behind", hold: time.Millisecond, serving: true, behind: true, strike: onFollower((*run).leaveBehind)},
	{name: "replace", hold: time.Millisecond, serving: true, spare: true, strike: (*run).exchange},
	{name: "join", hold: time.Millisecond, grows: true, strike: (*run).join},
	{name: "split", hold: time.Millisecond, serving: true, splits: true, strike: (*run).splitAlone},
	{name: "split-kill-leader", hold: 2500 * time.Millisecond, serving: true, splits: true, strike: duringSplit((*run).killOne)},
	{name: "split-kill-all", hold: time.Millisecond, splits: true, strike: duringSplit(func(r *run, _ *Node) (func() error, error) { return r.kill(r.c.Nodes...) })},
	{name: "split-partition", hold: 4 * time.Second, serving: true, splits: true, strike: duringSplit((*run).isolate)},
	{name: "split-wipe", hold: time.Second, serving: true, splits: true, strike: duringSplit((*run).wipeOne)},
	{name: "split-absent", hold: time.Second, serving: true, splits: true, strike: splitDuring(onFollower((*run).killOne))},
	{name: "split-fall-behind", hold: time.Millisecond, serving: true, splits: true, behind: true, strike: splitDuring(onFollower((*run).leaveBehind))},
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
	var ended []<-chan struct{}
	for _, n := range nodes {
		ended = append(ended, n.killNow())
	}

	for _, e := range ended {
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

// separate cuts all links between two sides, in both directions.
func (r *run) separate(a, b []int) error {
	var errs []error
	for _, i := range a {
		for _, j := range b {
			errs = append(errs, r.c.net.cut(i, j), r.c.net.cut(j, i))
		}
	}
	return errors.Join(errs...)
}

// others returns the numbers of all nodes except one.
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
	return r.c.net.heal, r.separate([]int{r.number(n)}, r.others(r.number(n)))
}

// vanish makes a node look like a machine that has lost power. Unlike the connections of a killed process, its
// connections are not closed.
func (r *run) vanish(n *Node) (func() error, error) {
	r.describe(n.Name+" is cut off from nodes and clients", n)
	return r.c.net.heal, r.separate([]int{r.number(n)}, append(r.others(r.number(n)), clients))
}

func (r *run) splitMinority() (func() error, error) {
	order := r.rng.Perm(len(r.c.Nodes))
	few := order[:(len(order)-1)/2]
	var cut []*Node
	for _, i := range few {
		cut = append(cut, r.c.Nodes[i])
	}

	r.describe("a majority is cut off from "+names(cut), cut...)
	return r.c.net.heal, r.separate(few, order[len(few):])
}

// cutOneWay creates an asymmetric partition in which a leader can only send or only receive.
func (r *run) cutOneWay(n *Node) (func() error, error) {
	me := r.number(n)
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
	others := r.others(r.number(n))
	other := others[r.rng.IntN(len(others))]
	r.describe(n.Name+" and "+r.c.Nodes[other].Name+" cannot reach each other", n)
	return r.c.net.heal, r.separate([]int{r.number(n)}, []int{other})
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
	leads, err := r.leads()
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
	if err != nil { // for example because the target is behind
		return nil, fmt.Errorf("%w: a transfer was refused: %w", errNothingDone, err)
	}

	r.planned(begun, shard)
	return func() error { return nil }, nil
}

// rollingRestart restarts the nodes one at a time with SIGTERM, and waits for the cluster to be healthy after each.
func (r *run) rollingRestart() (func() error, error) {
	r.describe("SIGTERM and start of every node, one after the other")
	for _, i := range r.rng.Perm(len(r.c.Nodes)) {
		n := r.c.Nodes[i]
		leads, err := r.leads()
		if err != nil {
			return nil, err
		}

		begun := r.w.now()
		if err := n.Stop(20 * time.Second); err != nil {
			return nil, err
		}

		r.planned(begun, leads[n]...)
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
	// A node with a nearly full disk truncates its logs, and the replay needs one node with complete logs.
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

// onLeader applies a fault to a random node that leads a shard, and onFollower to the node that leads the fewest.
func onLeader(strike func(*run, *Node) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		leads, err := r.leads()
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
		return strike(r, list[r.rng.IntN(len(list))])
	}
}

func onFollower(strike func(*run, *Node) (func() error, error)) func(*run) (func() error, error) {
	return func(r *run) (func() error, error) {
		leads, err := r.leads()
		if err != nil {
			return nil, err
		}
		return strike(r, slices.MinFunc(r.c.Nodes, func(a, b *Node) int { return len(leads[a]) - len(leads[b]) }))
	}
}

// leads waits until every shard has a leader and returns the shards that each node leads.
func (r *run) leads() (leads map[*Node][]uint32, err error) {
	err = r.c.wait(recovery, "leader of every shard", func() error {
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

func (r *run) number(n *Node) int { return slices.Index(r.c.Nodes, n) }

// randomDuration returns a random duration between d and 2d.
func randomDuration(rng *rand.Rand, d time.Duration) time.Duration {
	return d + time.Duration(rng.Int64N(int64(d)+1))
}
