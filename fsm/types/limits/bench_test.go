package limits

import (
	"encoding/binary"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

// takesPerEntry is the number of takes in each log entry of the benchmark. Under load, a shard batches many commands per
// entry.
const takesPerEntry = 256

// benchKey returns the nth key. Multiplying by the 64-bit golden ratio spreads the keys like hashes.
func benchKey(n int) Key {
	var k Key
	binary.BigEndian.PutUint64(k[:], uint64(n)*0x9e3779b97f4a7c15)
	return k
}

// BenchmarkTake measures the take command (a rate limit check) in the state machine, from the encoded log entry to the encoded
// result, without disk I/O. Each benchmark iteration is one take.
func BenchmarkTake(b *testing.B) {
	for _, a := range everyAlgorithm {
		for _, keys := range []int{1, 10_000} {
			b.Run(fmt.Sprintf("%s/keys=%d", a, keys), func(b *testing.B) { benchmarkTake(b, a, keys) })
		}
	}
}

func benchmarkTake(b *testing.B, a Algorithm, keys int) {
	s := newShard(b)
	s.withoutReopen = true
	p := params(a, 1000, 1000)
	var entry fsm.Entry
	calls := make([]fsm.Call, takesPerEntry)
	var data []byte
	b.ReportAllocs()
	b.ResetTimer()

	for done := 0; done < b.N; done += takesPerEntry {
		b.StopTimer()
		for i := range calls {
			l := Limit{Key: benchKey((done + i) % keys), Params: p}
			calls[i] = call(OpTake, &TakeRequest{1, []Limit{l}})
		}

		s.now += 100
		s.index++
		entry = fsm.Entry{Time: s.now, Level: fsm.Level, Frames: []fsm.Frame{{Calls: calls[:min(takesPerEntry, b.N-done)]}}}
		data = entry.Append(data[:0])

		b.StartTimer()
		if _, err := s.machine.Apply([]fsm.LogEntry{{Index: s.index, Term: 1, Data: data}}); err != nil {
			b.Fatal(err)
		}
	}
}

func BenchmarkSimulator(b *testing.B) {
	for _, a := range everyAlgorithm {
		b.Run(a.String(), func(b *testing.B) {
			s := NewSimulator()
			limits := []Limit{limit(1, params(a, 1000, 1000))}
			b.ReportAllocs()
			for i := range b.N {
				s.Take(epoch+fsm.Time(i), limits, 1)
			}
		})
	}
}
