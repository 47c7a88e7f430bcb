package stats

import (
	"math"
	"math/rand/v2"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
)

func TestEstimatesAreWithinThreeStandardErrors(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	for _, n := range []int{0, 1, 2, 20, 1000, 40_000, 1_000_000} {
		s := new(pb.Sketch)
		for range n {
			s.Marks = append(s.Marks, links.VisitorMark(random.Uint64()))
		}

		var r links.Registers
		r.Merge(s)
		if got := estimate(&r, math.MaxUint32); math.Abs(float64(int(got)-n)) > 0.024*float64(n) {
			t.Errorf("got %d visitors, want about %d", got, n)
		}
	}
}
