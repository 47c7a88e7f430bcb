package links

import (
	"math"
	"math/bits"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

// Positions in Visit.Values and Tally.Breakdowns.
const (
	Country = iota
	Device
	Browser
	System
	Referrer
	Language
	Dimensions // the number of positions
)

// maxValues is the number of different values in a stored breakdown.
const maxValues = 500

// Sum returns a + b, or the largest count if that overflows.
func Sum(a, b uint32) uint32 { return a + min(b, math.MaxUint32-a) }

func addVisit(p *pb.Period, v *pb.Visit) {
	field := &p.People
	if v.Bot {
		field = &p.Bots
	}
	if *field == nil {
		*field = &pb.Tally{Visitors: new(pb.Sketch)}
	}

	t := *field
	t.Clicks = Sum(t.Clicks, v.Clicks)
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

func addValue(b *pb.Breakdown, value string, clicks uint32) {
	switch i, found := slices.BinarySearch(b.Values, value); {
	case found:
		b.Clicks[i] = Sum(b.Clicks[i], clicks)
	case len(b.Values) < maxValues:
		b.Values, b.Clicks = slices.Insert(b.Values, i, value), slices.Insert(b.Clicks, i, clicks)
	default:
		b.Other = Sum(b.Other, clicks)
	}
}

// Visitors are counted with HyperLogLog. A library would need the whole hash of a visitor in the log, and would not
// promise equal bytes on all replicas.
const (
	// MaxRank is the highest value of a register.
	MaxRank = 1<<rankBits - 1

	rankBits  = 4
	registers = 1 << 14
	maxMarks  = registers / 4 // larger sketches store all registers
)

// Mark returns the part of a visitor's hash that a sketch needs: a register and a value for it.
func Mark(hash uint64) uint32 {
	return uint32(hash%registers)<<rankBits | uint32(min(bits.LeadingZeros64(hash)+1, MaxRank))
}

// Registers is the union of sketches. The zero value is empty.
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

	if s.Marks = slices.Insert(s.Marks, i, mark); len(s.Marks) > maxMarks {
		r := new(Registers)
		r.Merge(s)
		s.Marks = nil
		s.Registers = r[:]
	}
}
