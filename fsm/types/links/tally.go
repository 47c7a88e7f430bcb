package links

import (
	"math"
	"math/bits"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// The dimensions by which clicks are broken down. Each is an index into Visit.Values and Tally.Breakdowns.
const (
	Country = iota
	Device
	Browser
	System
	Referrer
	Language
	Dimensions // the number of dimensions
)

// maxValues caps the cardinality of a stored breakdown. Further values are counted in Other.
const maxValues = 500

// SaturatingAdd returns a + b, saturating at math.MaxUint32.
func SaturatingAdd(a, b uint32) uint32 { return a + min(b, math.MaxUint32-a) }

// addVisit adds a visit to the period's tally for either people or bots.
func addVisit(p *pb.Period, v *pb.Visit) {
	field := &p.People
	if v.Bot {
		field = &p.Bots
	}
	if *field == nil {
		*field = &pb.Tally{Visitors: new(pb.Sketch)}
	}

	t := *field
	t.Clicks = SaturatingAdd(t.Clicks, v.Clicks)
	for i, value := range v.Values {
		if i == len(t.Breakdowns) {
			t.Breakdowns = append(t.Breakdowns, new(pb.Breakdown))
		}
		addValue(t.Breakdowns[i], value, v.Clicks)
	}

	for _, mark := range v.Marks {
		addMark(t.Visitors, mark)
	}
}

// addValue adds clicks to one value of a breakdown, or to Other if the value is new and the breakdown is full.
func addValue(b *pb.Breakdown, value string, clicks uint32) {
	switch i, found := slices.BinarySearch(b.Values, value); {
	case found:
		b.Clicks[i] = SaturatingAdd(b.Clicks[i], clicks)
	case len(b.Values) < maxValues:
		b.Values = slices.Insert(b.Values, i, value)
		b.Clicks = slices.Insert(b.Clicks, i, clicks)
	default:
		b.Other = SaturatingAdd(b.Other, clicks)
	}
}

// Unique visitors are estimated with HyperLogLog. It is implemented here because a library would need a visitor's whole
// hash in the Raft log, and would not guarantee identical bytes on all replicas.
const (
	// MaxRank is the highest value of a register.
	MaxRank = 1<<rankBits - 1

	rankBits  = 4
	registers = 1 << 14
	maxMarks  = registers / 4 // above this size, a sketch switches from the sparse to the dense encoding
)

// VisitorMark reduces a visitor's hash to the 18 bits that a sketch needs: a register index and a rank.
func VisitorMark(hash uint64) uint32 {
	return uint32(hash%registers)<<rankBits | uint32(min(bits.LeadingZeros64(hash)+1, MaxRank))
}

// Registers is a dense HyperLogLog sketch, into which stored sketches are merged. The zero value is empty.
type Registers [registers]byte

// Merge adds the visitors of a sketch.
func (r *Registers) Merge(s *pb.Sketch) {
	for _, mark := range s.GetMarks() {
		r.add(mark)
	}
	for i, rank := range s.GetRegisters() {
		r[i] = max(r[i], rank)
	}
}

func (r *Registers) add(mark uint32) {
	i := mark >> rankBits % registers
	r[i] = max(r[i], byte(mark&MaxRank))
}

// addMark adds a visitor's VisitorMark to a sketch. A sparse sketch is a sorted list with the highest mark of each register.
func addMark(s *pb.Sketch, mark uint32) {
	if len(s.Registers) > 0 {
		(*Registers)(s.Registers).add(mark)
		return
	}

	i, _ := slices.BinarySearch(s.Marks, mark&^MaxRank)
	if i < len(s.Marks) && s.Marks[i]>>rankBits == mark>>rankBits {
		s.Marks[i] = max(s.Marks[i], mark)
		return
	}

	s.Marks = slices.Insert(s.Marks, i, mark)
	if len(s.Marks) > maxMarks {
		r := new(Registers)
		r.Merge(s)
		s.Marks = nil
		s.Registers = r[:]
	}
}
