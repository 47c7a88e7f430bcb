package check

import (
	"fmt"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/fsm"
)

// The replicas of a real cluster compare their states through the real network, and agree.
func TestTheReplicasOfARealClusterAgree(t *testing.T) {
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

	// All five groups, including that of the catalog, must have compared states that include the checks above.
	applied := make(map[uint32]uint64)
	for _, s := range c.Node(0).Node.LocalStatus().Groups {
		applied[s.Group] = s.Applied
	}

	for end := time.Now().Add(time.Minute); ; time.Sleep(50 * time.Millisecond) {
		equal := 0
		sums := make(map[uint32]fsm.Sum)
		for i := range 3 {
			for _, s := range c.Node(i).Node.LocalStatus().Groups {
				if s.Diverged != 0 {
					t.Fatalf("node %d, group %d: %d differ", i+1, s.Group, s.Diverged)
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
		if time.Now().After(end) {
			t.Fatalf("%d of %d sums are equal: %+v", equal, 2*len(applied), sums)
		}
	}
}

// Every node sees every change of a policy, once and in order.
func TestTheNodesOfARealClusterSeeEveryChange(t *testing.T) {
	c := holdfasttest.Start(t, 3)
	policies := limitspb.NewPoliciesClient(c.Client().Conn())

	followers := make([]Follower, 3)
	read := func() {
		for i := range followers {
			view := c.Node(i).Node.CatalogView()
			if err := followers[i].Read(view); err != nil {
				t.Error(err)
			}
			if err := view.Close(); err != nil {
				t.Error(err)
			}
		}
	}

	for i := range uint32(10) {
		q := &limitspb.CreatePolicyRequest{Name: fmt.Sprint("policy-", i), Algorithm: "fixed_window", RateLimit: i + 1, TimeWindow: 60}
		if _, err := policies.CreatePolicy(t.Context(), q); err != nil {
			t.Fatal(err)
		}
		if i%3 == 0 {
			read()
		}
	}

	seen := make(map[string][]Change)
	for end := time.Now().Add(time.Minute); ; time.Sleep(10 * time.Millisecond) {
		read()
		least := uint64(1 << 63)
		for i := range followers {
			seen[fmt.Sprint("n", i+1)] = followers[i].Seen()
			least = min(least, followers[i].at)
		}

		if least >= 10 {
			break
		}
		if time.Now().After(end) {
			t.Fatalf("a node is still at revision %d", least)
		}
	}

	if broken := Watches(seen); len(broken) > 0 {
		t.Error(broken)
	}
	if len(seen["n1"]) < 10 || seen["n1"][0].Value == nil {
		t.Errorf("%+v", seen["n1"])
	}
}
