package limits

import (
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

func (*catalogNode) Topology() *catalog.Topology { return &catalog.Topology{} }

func (*catalogNode) Now(uint32) fsm.Time { return 0 }

// Lease keys must be bounded in size, because a node keeps them in memory and untrusted clients choose their contents.
func TestLeaseKeysAreShort(t *testing.T) {
	_, n := newPolicies(t)
	resolver, err := policy.New(n)
	if err != nil {
		t.Fatal(err)
	}
	defer resolver.Close()

	l := &service{node: n, resolver: resolver}
	long := strings.Repeat("x", 1<<20)
	p := &plan{}
	err = l.resolveLimits(p, &pb.CheckRequest{ClientId: long, ApiKey: long, Resource: long, Region: long, Ip: "fe80::1%" + long})
	if err != nil {
		t.Fatal(err)
	}

	k := leaseKeyOf(&p.request)
	for _, v := range []string{k.Client, k.APIKey, k.Resource, k.Region, k.IP} {
		if v == "" || len(v) > subject.MaxBytes {
			t.Errorf("got a value of %d bytes, want 1 to %d", len(v), subject.MaxBytes)
		}
	}
}
