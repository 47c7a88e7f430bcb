package project

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

// Stored events and tombstones depend on these values.
func TestPartitionsAndHashesAreStable(t *testing.T) {
	p := newProject(&pb.StoredActivityProject{Id: []byte("\xf0\x00abcdef"), Secret: make([]byte, secretSize), Project: &pb.ActivityProject{Partitions: new(uint32(4))}})
	const want = "3000f000616263646566 72e18710f80f1dbe82521b026f850395 3 3 3"
	if got := fmt.Sprintf("%x %x %d %d %d", p.Partitions[1], p.Hash(ForUser, "ann"), p.PartitionOf("a"), p.PartitionOf("b"), p.PartitionOf("c")); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
