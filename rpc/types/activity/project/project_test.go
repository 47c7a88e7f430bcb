package project

import (
	"fmt"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

// Stored events and markers depend on these values.
func TestPartitionsAndHashesStayTheSame(t *testing.T) {
	p := newProject(&pb.StoredActivityProject{Id: []byte("\xf0\x00abcdef"), Secret: make([]byte, secretSize), Project: &pb.ActivityProject{Partitions: 4}})
	const want = "3000f000616263646566 9de0cf26343eb13405295b497003754b 3 3 3"
	if got := fmt.Sprintf("%x %x %d %d %d", p.Partitions[1], p.Hash("ann"), p.PartitionOf("a"), p.PartitionOf("b"), p.PartitionOf("c")); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
