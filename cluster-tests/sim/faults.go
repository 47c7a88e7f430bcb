package sim

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/disk"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
)

// faults lists every kind of fault, with its weight and whether it affects at most one server at a time.
var faults = []fault{
	{"kill", 6, true, func(n *nemesis) func(context.Context) bool {
		return crash(n.server(), (*server).kill, n.between(200*time.Millisecond, 20*time.Second))
	}},
	{"power cut, unsynced data lost", 3, true, powerCut(0)},
	{"power cut, unsynced data partly lost", 3, true, powerCut(50)},
	{"power cut, unsynced data kept", 1, true, powerCut(100)},
	{"kill all", 1, false, crashAll((*server).kill)},
	{"power cut of all", 2, false, crashAll(func(s *server) bool { return s.powerCut(50) })},
	{"long absence", 2, true, longAbsence},
	{"rolling restart", 1, false, rollingRestart},
	{"partition", 4, true, partition(true, true)},
	{"partition, cannot receive", 2, true, partition(true, false)},
	{"partition, cannot send", 2, true, partition(false, true)},
	{"partition of two", 3, true, partitionOfTwo},
	{"slow network", 2, false, slowNetwork},
	{"lossy network", 5, false, lossyNetwork},
	{"connections reset", 3, true, connectionResets},
	{"connections reset on a slow network", 3, false, together(slowNetwork, connectionResets)},
	{"responses lost", 3, false, responsesLost},
	{"slow disk", 3, true, slowDisk},
	{"stalled disk", 3, true, stalledDisk},
	{"disk errors", 2, true, failingDisk(disk.EIO)},
	{"disk full", 2, true, failingDisk(disk.ENOSPC)},
	{"leadership transfers", 3, true, leadershipTransfers},
	{"leadership transfers on a slow network", 2, false, together(slowNetwork, leadershipTransfers)},
	{"clock skew", 2, true, clockSkew(400 * time.Millisecond)},
	{"clock jump", 2, true, clockSkew(30 * time.Second)},
	{"power cut at an entry", 2, true, powerCutAt(disk.Entries, 20)},
	{"power cut at a vote", 2, true, powerCutAt(disk.Votes, 4)},
	{"leader replaced without noticing", 3, true, staleLeader},
	{"clock wrong by hours", 2, true, clockSkew(2 * time.Hour)},
	{"clients cut off from one node", 4, true, clientsCutOff},
}

// crash returns a fault that stops s by calling stop, and restarts it after downtime.
func crash(s *server, stop func(*server) bool, downtime time.Duration) func(context.Context) bool {
	return func(ctx context.Context) bool {
		done := stop(s)
		hold(ctx, downtime)
		s.start()
		return done
	}
}

// longAbsence kills a server for long enough that it is likely to need snapshots to catch up.
func longAbsence(n *nemesis) func(context.Context) bool {
	longest := 2 * time.Minute
	// A cluster of one or two nodes can neither serve nor grow while a node is down. Limit the downtime, or else a short
	// run would verify almost nothing.
	if n.c.opts.InitialNodes < 3 {
		longest = min(longest, n.c.opts.Duration/4)
	}
	return crash(n.server(), (*server).kill, n.between(longest/2, longest))
}

func powerCut(keepPercent int) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		return crash(n.server(), func(s *server) bool { return s.powerCut(keepPercent) }, n.between(time.Second, 20*time.Second))
	}
}

// crashAll stops all servers at once and restarts them one by one.
func crashAll(stop func(*server) bool) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		order := n.shuffled()
		downtime := n.between(time.Second, 5*time.Second)
		return func(ctx context.Context) bool {
			allStopped := true
			for _, s := range order {
				allStopped = stop(s) && allStopped
			}

			for _, s := range order {
				hold(ctx, downtime)
				s.start()
			}
			return allStopped
		}
	}
}

func rollingRestart(n *nemesis) func(context.Context) bool {
	order := n.shuffled()
	pause := n.between(time.Second, 10*time.Second)
	return func(ctx context.Context) bool {
		done := false
		for _, s := range order {
			done = s.up() || done
			if err := s.stop(); err != nil {
				n.c.fail(err)
			}
			s.start()
			hold(ctx, pause)
		}
		return done
	}
}

// cut returns a fault that cuts links for d. The fault reports whether it blocked any traffic.
func cut(n *nemesis, links []network.Link, d time.Duration) func(context.Context) bool {
	return func(ctx context.Context) bool {
		before := n.blockedAttempts(links)
		for _, l := range links {
			n.c.net.Cut(l)
		}

		hold(ctx, d)
		for _, l := range links {
			n.c.net.Heal(l)
		}
		return n.blockedAttempts(links) > before
	}
}

// blockedAttempts returns how many times traffic has been blocked on the given network links because they were cut.
func (n *nemesis) blockedAttempts(links []network.Link) (sum int) {
	for _, l := range links {
		sum += n.c.net.BlockedCount(l)
	}
	return sum
}

// partition isolates a server from the other servers, and sometimes from the clients too.
func partition(incoming, outgoing bool) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		s := n.server()
		var others []string
		for _, o := range n.c.list() {
			if o != s {
				others = append(others, o.ip)
			}
		}

		if n.rng.IntN(2) == 0 {
			others = append(others, clientIPs...)
		}

		var links []network.Link
		for _, ip := range others {
			if incoming {
				links = append(links, network.Link{From: ip, To: s.ip})
			}
			if outgoing {
				links = append(links, network.Link{From: s.ip, To: ip})
			}
		}

		return cut(n, links, n.between(time.Second, 25*time.Second))
	}
}

// clientsCutOff keeps all clients from reaching one server. The servers still reach each other, so that server keeps its leaderships.
func clientsCutOff(n *nemesis) func(context.Context) bool {
	s := n.server()
	d := n.between(3*time.Second, 40*time.Second)

	var requests, responses []network.Link
	for _, ip := range clientIPs {
		requests = append(requests, network.Link{From: ip, To: s.ip})
		responses = append(responses, network.Link{From: s.ip, To: ip})
	}

	var apply func(context.Context) bool
	switch n.rng.IntN(4) {
	case 0:
		apply = cut(n, requests, d)
	case 1:
		apply = cut(n, responses, d)
	case 2:
		apply = cut(n, slices.Concat(requests, responses), d)
	default:
		apply = firewall(n, requests, d)
	}

	return func(ctx context.Context) bool {
		n.c.wakeClients()
		return apply(ctx)
	}
}

// firewall returns a fault that resets the connections on links, and refuses new ones for d.
func firewall(n *nemesis, links []network.Link, d time.Duration) func(context.Context) bool {
	return func(ctx context.Context) bool {
		resets := 0
		for _, l := range links {
			n.c.net.Refuse(l, true)
			resets += n.c.net.Reset(l.From, l.To)
		}

		hold(ctx, d)
		for _, l := range links {
			n.c.net.Refuse(l, false)
		}
		return resets > 0
	}
}

func partitionOfTwo(n *nemesis) func(context.Context) bool {
	a, b := n.twoServers()
	return cut(n, []network.Link{{From: a.ip, To: b.ip}, {From: b.ip, To: a.ip}}, n.between(time.Second, 25*time.Second))
}

// setAllLinks sets the quality of all links between servers. The returned function restores it.
func setAllLinks(c *Cluster, q network.Quality) (restore func()) {
	var links []network.Link
	for _, a := range c.list() {
		for _, b := range c.list() {
			if a != b {
				links = append(links, network.Link{From: a.ip, To: b.ip})
			}
		}
	}

	set := func(q network.Quality) {
		for _, l := range links {
			c.net.SetQuality(l, q)
		}
	}

	set(q)
	return func() { set(network.Default) }
}

func slowNetwork(n *nemesis) func(context.Context) bool {
	q := network.Quality{Latency: n.between(5*time.Millisecond, 150*time.Millisecond), Jitter: n.between(time.Millisecond, 300*time.Millisecond)}
	d := n.between(5*time.Second, 30*time.Second)
	return func(ctx context.Context) bool {
		restore := setAllLinks(n.c, q)
		held := hold(ctx, d)
		restore()
		return held
	}
}

func lossyNetwork(n *nemesis) func(context.Context) bool {
	loss := n.rng.IntN(20)
	repeat := n.rng.IntN(20)
	late := n.rng.IntN(40)

	longest := n.between(10*time.Millisecond, 500*time.Millisecond)
	d := n.between(5*time.Second, 30*time.Second)
	return func(ctx context.Context) bool {
		restore := setAllLinks(n.c, network.Quality{Latency: time.Millisecond, Jitter: 20 * time.Millisecond, Loss: loss, Duplicate: repeat})
		before := n.c.messageStats.lost.Load() + n.c.messageStats.repeated.Load() + n.c.messageStats.late.Load()
		n.c.messageFaults.Store(&MessageFaults{Loss: loss, Duplicate: repeat, Delay: late, MaxDelay: longest})
		hold(ctx, d)
		n.c.messageFaults.Store(nil)
		restore()
		return n.c.messageStats.lost.Load()+n.c.messageStats.repeated.Load()+n.c.messageStats.late.Load() > before
	}
}

func connectionResets(n *nemesis) func(context.Context) bool {
	s, times, pause := n.server(), 1+n.rng.IntN(5), n.between(10*time.Millisecond, 2*time.Second)
	return func(ctx context.Context) bool {
		count := 0
		for range times {
			for _, o := range n.c.list() {
				count += n.c.net.Reset(s.ip, o.ip)
			}
			for _, ip := range clientIPs {
				count += n.c.net.Reset(s.ip, ip)
			}
			hold(ctx, pause)
		}
		return count > 0
	}
}

// responsesLost makes clients retry frames that were already executed. A connection reset alone rarely causes such a retry,
// because it must hit the connection to the leader between a request and its response.
func responsesLost(n *nemesis) func(context.Context) bool {
	d := n.between(100*time.Millisecond, 1500*time.Millisecond)
	return func(ctx context.Context) bool {
		defer n.c.dropResponses()()
		return hold(ctx, d)
	}
}

// dropResponses blocks all traffic from servers to clients and wakes all clients. The returned function resets those
// connections, so the responses never arrive.
func (c *Cluster) dropResponses() (restore func()) {
	var links []network.Link
	for _, s := range c.list() {
		for _, ip := range clientIPs {
			links = append(links, network.Link{From: s.ip, To: ip})
		}
	}

	for _, l := range links {
		c.net.Cut(l)
	}

	c.wakeClients()
	return func() {
		for _, l := range links {
			c.net.Reset(l.From, l.To)
			c.net.Heal(l)
		}
	}
}

// together overlaps two faults, starting the second one a second after the first. The first fault slows the cluster down, so
// that more work is in flight when the second begins.
func together(first, second func(*nemesis) func(context.Context) bool) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		injectFirst := first(n)
		injectSecond := second(n)
		return func(ctx context.Context) bool {
			var wg sync.WaitGroup
			var firstApplied bool
			wg.Go(func() { firstApplied = injectFirst(ctx) })
			hold(ctx, time.Second)

			secondApplied := injectSecond(ctx)
			wg.Wait()
			return firstApplied && secondApplied
		}
	}
}

func (s *server) currentDisk() *disk.Disk {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.disk
}

func slowDisk(n *nemesis) func(context.Context) bool {
	s := n.server()
	latency := n.between(5*time.Millisecond, 400*time.Millisecond)
	d := n.between(5*time.Second, 30*time.Second)
	return func(ctx context.Context) bool {
		dsk := s.currentDisk()
		before := dsk.DelayedWrites()
		dsk.Slow(latency)
		hold(ctx, d)
		dsk.Slow(0)
		return dsk.DelayedWrites() > before
	}
}

func stalledDisk(n *nemesis) func(context.Context) bool {
	s := n.server()
	d := n.between(500*time.Millisecond, 12*time.Second)
	return func(ctx context.Context) bool {
		dsk := s.currentDisk()
		before := dsk.DelayedWrites()
		resume := dsk.Stall()
		hold(ctx, d)
		resume()
		return dsk.DelayedWrites() > before
	}
}

// failingDisk makes writes fail for a while, which may crash the process. The process is restarted once the disk is repaired.
func failingDisk(err error) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		s := n.server()
		d := n.between(time.Second, 15*time.Second)
		downtime := n.between(time.Second, 10*time.Second)
		return func(ctx context.Context) bool {
			dsk := s.currentDisk()
			dsk.Fail(err)
			hold(ctx, d)
			dsk.Fail(nil)

			if dsk.Failures() > 0 {
				hold(ctx, downtime)
			}

			s.start()
			return dsk.Failures() > 0
		}
	}
}

// leadershipTransfers returns a fault that transfers the leadership of random groups in quick succession, before the cluster can stabilize.
func leadershipTransfers(n *nemesis) func(context.Context) bool {
	type move struct {
		group uint32
		to    *server
	}

	var moves []move
	for range 3 + n.rng.IntN(20) {
		moves = append(moves, move{uint32(n.rng.IntN(int(n.c.shards()) + 1)), n.server()})
	}

	pause := n.between(10*time.Millisecond, 2*time.Second)
	return func(ctx context.Context) bool {
		done := false
		for _, m := range moves {
			p := m.to.running()
			if p == nil {
				continue
			}

			try, cancel := context.WithTimeout(ctx, 5*time.Second)
			done = p.Node.Transfer(try, m.group, p.Node.ID()) == nil || done
			cancel()
			hold(ctx, pause)
		}
		return done
	}
}

// clockSkew offsets a server's clock for a while, by up to maxSkew in either direction.
func clockSkew(maxSkew time.Duration) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		s := n.server()
		skew := n.between(-maxSkew, maxSkew)
		d := n.between(5*time.Second, 60*time.Second)
		return func(ctx context.Context) bool {
			if len(n.c.list()) < 3 {
				return false // with fewer than three clocks, the nodes cannot determine which one is wrong
			}

			up := s.running() != nil
			s.skew.Store(int64(skew))
			held := hold(ctx, d)
			s.skew.Store(0)
			return up && held
		}
	}
}

// powerCutAt cuts a server's power right after its Raft log reports the nth write of the given kind as durable, for a random
// n up to maxWrites. It also triggers elections, so that there are votes to store.
func powerCutAt(what disk.WriteKind, maxWrites int) func(*nemesis) func(context.Context) bool {
	return func(n *nemesis) func(context.Context) bool {
		s, other := n.twoServers()
		nth, keepPercent, downtime := 1+n.rng.IntN(maxWrites), 50*n.rng.IntN(2), n.between(time.Second, 5*time.Second)
		return func(ctx context.Context) bool {
			done := make(chan struct{})
			dsk := s.currentDisk()
			dsk.CutAt(what, nth, func() {
				s.powerCut(keepPercent)
				close(done)
			})
			defer dsk.CutAt(what, 0, nil)

			for group := range n.c.shards() + 1 {
				if p := other.running(); p != nil {
					attemptCtx, cancel := context.WithTimeout(ctx, 2*time.Second)
					_ = p.Node.Transfer(attemptCtx, group, p.Node.ID()) // there may be no leader
					cancel()
				}
			}

			t := time.NewTimer(10 * time.Second)
			defer t.Stop()

			select {
			case <-done:
			case <-t.C:
				return false
			case <-ctx.Done():
				return false
			}

			hold(ctx, downtime)
			s.start()
			return true
		}
	}
}

// staleLeader delays a leader's incoming traffic, but not its outgoing traffic, and transfers its leadership. The new
// leader is then active while the old one still believes that it is the leader.
func staleLeader(n *nemesis) func(context.Context) bool {
	s := n.server()
	latency := n.between(400*time.Millisecond, 800*time.Millisecond)
	return func(ctx context.Context) bool {
		p := s.running()
		if p == nil || len(n.c.list()) == 1 {
			return false
		}

		var next *server
		for _, o := range n.c.list() {
			if o != s {
				next = o
				n.c.net.SetQuality(network.Link{From: o.ip, To: s.ip}, network.Quality{Latency: latency})
			}
		}

		hold(ctx, time.Second)
		done := false
		for group := range n.c.shards() + 1 {
			if g, ok := p.Node.Group(group); ok && g.IsLeader() && next.running() != nil {
				attemptCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
				err := p.Node.Transfer(attemptCtx, group, next.running().Node.ID())
				cancel()

				// The old leader learns about its successor late, so Transfer often returns an error even though it succeeded.
				done = done || err == nil || next.leads(group)
			}
		}

		hold(ctx, time.Second)
		for _, o := range n.c.list() {
			if o != s {
				n.c.net.SetQuality(network.Link{From: o.ip, To: s.ip}, network.Default)
			}
		}
		return done
	}
}

// leads reports whether the server is running and is the leader of the given group.
func (s *server) leads(group uint32) bool {
	p := s.running()
	if p == nil {
		return false
	}
	g, ok := p.Node.Group(group)
	return ok && g.IsLeader()
}
