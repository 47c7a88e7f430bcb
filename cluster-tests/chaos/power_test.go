package chaos

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

// The simulation tests cannot cut power to the catalog's Raft log, because it is stored in BoltDB, which needs real files.
// The cluster has one node, so no other
// replica can hide a lost write.
func TestCatalogWritesSurvivePowerCutsOnRealFileSystem(t *testing.T) {
	s := readSettings(t)
	if s.minutes == 0 || len(s.kinds) > 0 {
		t.Skip("takes half a minute and needs root: make chaos runs it")
	}

	if err := checkDiskSupport(); err != nil {
		t.Skip(err)
	}

	c, err := Start(t, Options{Nodes: 1, Shards: 1, Disks: true, Dir: artefacts(t, s.dir, "power")})
	if err != nil {
		t.Fatal(err)
	}

	cl, err := c.Dial(0)
	if err != nil {
		t.Fatal(err)
	}

	n, policies := c.Nodes[0], limitspb.NewPoliciesClient(cl.Conn())
	var acknowledged []string
	for cut := range 8 {
		ctx, stop := context.WithCancel(t.Context())
		var writer sync.WaitGroup
		writer.Go(func() {
			for i := 0; ctx.Err() == nil && i < 400; i++ {
				req := &limitspb.CreatePolicyRequest{Name: fmt.Sprintf("p%d-%d", cut, i), RateLimit: 1, TimeWindow: 1}
				if _, err := policies.CreatePolicy(ctx, req); err == nil {
					acknowledged = append(acknowledged, req.Name)
				}
			}
		})

		time.Sleep(500*time.Millisecond + rand.N(500*time.Millisecond))
		n.Pause() // pause first, so that the node cannot react to I/O errors, as in a real power cut
		err := n.disk.cutPower()
		n.Kill()
		stop()
		writer.Wait()

		if err := errors.Join(err, n.disk.powerOn(), n.Start(), n.WaitReady(30*time.Second)); err != nil {
			t.Fatal(err)
		}

		for _, name := range acknowledged[max(len(acknowledged)-50, 0):] {
			if _, err := policies.GetPolicy(t.Context(), &limitspb.GetPolicyRequest{PolicyId: name}); err != nil {
				t.Fatalf("after power cut %d: policy %s: %v", cut+1, name, err)
			}
		}
	}

	if t.Logf("%d writes were acknowledged", len(acknowledged)); len(acknowledged) < 8 {
		t.Error("too few writes were acknowledged for the test to be meaningful")
	}
}

// failoverKills is the number of kills. With this many samples, the 99th percentile is the slowest failover.
const failoverKills = 50

// The failover goal is 500 ms at the 99th percentile, but meeting it depends on the machine. The test therefore fails only if the 90th
// percentile reaches the heartbeat timeout, which means that followers did not notice the crash before that timeout.
func TestWritesResumeSoonAfterLeaderIsKilled(t *testing.T) {
	s := readSettings(t)
	if s.minutes == 0 || len(s.kinds) > 0 {
		t.Skip("takes two minutes: make chaos runs it")
	}

	c, err := Start(t, Options{Nodes: 3, Shards: 2, Direct: true, Checksum: defaultChecksumInterval, Dir: artefacts(t, s.dir, "failover")})
	if err != nil {
		t.Fatal(err)
	}

	cl, err := c.Dial(0)
	if err != nil {
		t.Fatal(err)
	}

	writeAll := func() {
		var writes sync.WaitGroup
		for i := range 16 {
			writes.Go(func() {
				if _, err := cl.Counters().Add(t.Context(), fmt.Sprint("k", i), 1, nil); err != nil {
					t.Error(err)
				}
			})
		}
		writes.Wait()
	}

	var pauses []time.Duration
	for len(pauses) < failoverKills {
		writeAll()
		leaders, err := c.Leaders(t.Context())
		if err != nil {
			t.Fatal(err)
		}

		i := slices.IndexFunc(c.Nodes, func(n *Node) bool { return slices.Contains(leaders[n], uint32(1+len(pauses)%2)) })
		if i < 0 {
			continue
		}

		begin := time.Now()
		c.Nodes[i].Kill()
		writeAll()

		pauses = append(pauses, time.Since(begin).Round(time.Millisecond))
		if err := errors.Join(c.Nodes[i].Start(), c.WaitHealthy(time.Minute)); err != nil {
			t.Fatal(err)
		}
	}

	slices.Sort(pauses)
	t.Logf("writes paused for %v in the median, and at most %v: %v", pauses[failoverKills/2], pauses[failoverKills-1], pauses)
	if p90 := pauses[failoverKills*9/10]; p90 >= time.Second {
		t.Errorf("a tenth of the pauses took at least %v, as long as a heartbeat timeout", p90)
	}
}
