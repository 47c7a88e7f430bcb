package check

import (
	"fmt"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

// The replicas of a real cluster exchange checksums of their states over the network, and the checksums match.
func TestRealClusterReplicaChecksumsMatch(t *testing.T) {
	c := holdfasttest.Start(t, 3)
	cl := c.Client()

	policies := limitspb.NewPoliciesClient(cl.Conn())
	if _, err := policies.CreatePolicy(t.Context(), &limitspb.CreatePolicyRequest{Name: "p", Algorithm: "token_bucket", RateLimit: 5, TimeWindow: 1, BurstCapacity: 5}); err != nil {
		t.Fatal(err)
	}

	if _, err := policies.AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: "p", ClientIds: []string{"*"}}); err != nil {
		t.Fatal(err)
	}

	for i := range 200 {
		if _, err := cl.Limits().Check(t.Context(), limits.Request{Client: fmt.Sprint("client-", i)}); err != nil {
			t.Fatal(err)
		}
	}

	// Wait until all five Raft groups, including the catalog, have compared checksums taken after the rate limit checks above.
	applied := make(map[uint32]uint64)
	for _, s := range processtest.Of(c, 0).Node.LocalStatus().Groups {
		applied[s.Group] = s.Applied
	}

	for deadline := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		equal := 0
		sums := make(map[uint32]fsm.StateHash)
		for i := range 3 {
			for _, s := range processtest.Of(c, i).Node.LocalStatus().Groups {
				if s.Diverged != 0 {
					t.Fatalf("node %d, group %d: Diverged = %d, want 0", i+1, s.Group, s.Diverged)
				}

				if first, seen := sums[s.Group]; !seen {
					sums[s.Group] = s.Sum
				} else if s.Sum == first && s.Sum.Index >= applied[s.Group] {
					equal++
				}
			}
		}

		if equal == 2*len(applied) && len(applied) == 5 {
			return
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out with %d of %d checksums matching: %+v", equal, 2*len(applied), sums)
		}
	}
}

// Every node sees every change of a policy, once and in order.
func TestRealClusterNodesSeeEveryPolicyChange(t *testing.T) {
	c := holdfasttest.Start(t, 3)
	policies := limitspb.NewPoliciesClient(c.Client().Conn())

	followers := make([]Follower, 3)
	read := func() {
		for i := range followers {
			view := processtest.Of(c, i).Node.CatalogView()
			if err := followers[i].Read(view); err != nil {
				t.Error(err)
			}
			if err := view.Close(); err != nil {
				t.Error(err)
			}
		}
	}

	for i := range uint32(10) {
		req := &limitspb.CreatePolicyRequest{Name: fmt.Sprint("policy-", i), Algorithm: "fixed_window", RateLimit: i + 1, TimeWindow: 60}
		if _, err := policies.CreatePolicy(t.Context(), req); err != nil {
			t.Fatal(err)
		}
		if i%3 == 0 {
			read()
		}
	}

	seen := make(map[string][]Change)
	for deadline := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		read()
		minRevision := uint64(1 << 63)
		for i := range followers {
			seen[fmt.Sprint("n", i+1)] = followers[i].Seen()
			minRevision = min(minRevision, followers[i].at)
		}

		if minRevision >= 10 {
			break
		}
		if time.Now().After(deadline) {
			t.Fatalf("timed out with a node at revision %d, want at least 10", minRevision)
		}
	}

	if violations := Watches(seen); len(violations) > 0 {
		t.Error(violations)
	}
	if len(seen["n1"]) < 10 || seen["n1"][0].Value == nil {
		t.Errorf("changes seen by n1 = %+v, want at least 10, starting with a value", seen["n1"])
	}
}
