package limits

import (
	"bytes"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// failer has the methods for failing a test that *testing.T, *testing.B and *rapid.T share.
type failer interface {
	Helper()
	Fatalf(format string, args ...any)
}

// shard is a test harness that applies the same log to two state machines. One stays open and caches its rows; the other is
// reopened for each log entry. If the data type caches anything that it does not store, their stores or results differ.
type shard struct {
	t                        failer
	reg                      *fsm.Registry
	liveStore, reopenedStore *fsmtest.MemoryStore // stores of the machine that stays open and of the one that is reopened
	machine                  *fsm.Machine
	index                    uint64
	now                      fsm.Time
	withoutReopen            bool // skip the second machine, which is slow in tests with many steps
}

// epoch is the shard time at which tests start. It is deliberately not on the boundary of any window that they use.
const epoch fsm.Time = 1_700_000_000_123

func newShard(t failer) *shard {
	t.Helper()
	reg, err := fsm.New(Type())
	if err != nil {
		t.Fatalf("registry: %v", err)
	}

	s := &shard{t: t, reg: reg, liveStore: fsmtest.NewMemoryStore(), reopenedStore: fsmtest.NewMemoryStore(), now: epoch}
	s.machine = s.open(s.liveStore)
	return s
}

func (s *shard) open(store *fsmtest.MemoryStore) *fsm.Machine {
	m, err := fsm.Open(s.reg, store)
	if err != nil {
		s.t.Fatalf("open: %v", err)
	}
	return m
}

func (s *shard) apply(m *fsm.Machine, log []fsm.LogEntry) []fsm.Outcome {
	s.t.Helper()
	outs, err := m.Apply(log)
	if err == nil {
		err = m.Flush()
	}
	if err != nil {
		s.t.Fatalf("apply: %v", err)
	}
	return outs
}

// applyEntry applies e at s.now to both machines, and fails the test if their stores or results differ.
func (s *shard) applyEntry(e fsm.Entry) fsm.Outcome {
	s.t.Helper()
	s.index++
	e.Time = s.now
	if e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = fsm.Level
	}

	log := []fsm.LogEntry{{Index: s.index, Term: 1, Data: e.Append(nil)}}
	outs := s.apply(s.machine, log)
	if s.withoutReopen {
		return outs[0]
	}

	reopenedOuts := s.apply(s.open(s.reopenedStore), log)
	if !s.liveStore.Equal(s.reopenedStore) {
		s.t.Fatalf("entry %d at %d: the stores differ\n%x\n%x", s.index, s.now, s.liveStore.Keys, s.reopenedStore.Keys)
	}

	for i := range outs[0].Frames {
		a := &outs[0].Frames[i]
		b := &reopenedOuts[0].Frames[i]
		if !bytes.Equal(fsm.AppendFrameOutcome(nil, a), fsm.AppendFrameOutcome(nil, b)) {
			s.t.Fatalf("entry %d at %d: the results differ\n%+v\n%+v", s.index, s.now, a, b)
		}
	}
	return outs[0]
}

type encoder interface{ Append(dst []byte) []byte }

func call(op uint8, e encoder) fsm.Call { return fsm.Call{Type: TypeID, Op: op, Body: e.Append(nil)} }

// do executes one command in its own log entry.
func (s *shard) do(op uint8, req encoder) fsm.Result {
	s.t.Helper()
	out := s.applyEntry(fsm.Entry{Frames: []fsm.Frame{{Calls: []fsm.Call{call(op, req)}}}})
	return out.Frames[0].Results[0]
}

// decoded decodes the result of a successful operation.
func decoded[T any](s *shard, r fsm.Result, decode func([]byte) (T, error)) T {
	s.t.Helper()
	if r.Code != fsm.OK {
		s.t.Fatalf("rejected: %v %s", r.Code, r.Body)
	}

	v, err := decode(r.Body)
	if err != nil {
		s.t.Fatalf("decode result: %v", err)
	}
	return v
}

func (s *shard) take(weight uint32, limits ...Limit) TakeResult {
	s.t.Helper()
	return decoded(s, s.do(OpTake, &TakeRequest{weight, limits}), DecodeTakeResult)
}

func (s *shard) reserve(id uint64, ttl fsm.Millis, weight uint32, limits ...Limit) TakeResult {
	s.t.Helper()
	req := &ReserveRequest{ID: id, TTL: ttl, TakeRequest: TakeRequest{weight, limits}}
	return decoded(s, s.do(OpReserve, req), DecodeTakeResult)
}

func (s *shard) settle(req SettleRequest) SettleResult {
	s.t.Helper()
	return decoded(s, s.do(OpSettle, &req), DecodeSettleResult)
}

func (s *shard) lease(want uint32, ttl fsm.Millis, returns []LeaseReturn, limits ...Limit) LeaseResult {
	s.t.Helper()
	return decoded(s, s.do(OpLease, &LeaseRequest{want, ttl, returns, limits}), DecodeLeaseResult)
}

func (s *shard) reset(keys ...Key) uint32 {
	s.t.Helper()
	return decoded(s, s.do(OpReset, &ResetRequest{Keys: keys}), DecodeResetResult).Reset
}

// peek queries the state at s.now, after advancing shard time to it.
func (s *shard) peek(weight uint32, limits ...Limit) TakeResult {
	s.t.Helper()
	s.applyEntry(fsm.Entry{Kind: fsm.NoopEntry})
	results, _, err := s.reg.Query(s.liveStore.View(), []fsm.Call{call(OpPeek, &TakeRequest{weight, limits})})
	if err != nil {
		s.t.Fatalf("peek: %v", err)
	}
	return decoded(s, results[0], DecodeTakeResult)
}

func (s *shard) sweep() { s.t.Helper(); s.applyEntry(fsm.Entry{Kind: fsm.Sweep}) }

// check verifies the invariants of all stored counters.
func (s *shard) check() {
	s.t.Helper()
	if err := Type().Check(s.liveStore.View(), s.now); err != nil {
		s.t.Fatalf("check: %v", err)
	}
}

// rows returns the number of stored counters and expiry index entries, that is, of all keys except the applied index.
func (s *shard) rows() int {
	n := 0
	for k := range s.liveStore.Keys {
		if k != "\x00a" {
			n++
		}
	}
	return n
}

// drain advances the time and sweeps until no row is left to expire, and fails if any key remains.
func (s *shard) drain() {
	s.t.Helper()
	for i := 0; s.machine.NextExpiry() != 0; i++ {
		if i > 100 {
			s.t.Fatalf("rows still expire at %d", s.machine.NextExpiry())
		}
		s.now = max(s.now, s.machine.NextExpiry())
		s.sweep()
	}

	if s.rows() != 0 {
		s.t.Fatalf("keys are left after the last sweep: %x", s.liveStore.Keys)
	}
}

func key(n byte) Key { return Key{n} }

// limit returns a limit whose key and policy number are both n.
func limit(n byte, p Params) Limit { return Limit{Key: key(n), Policy: uint32(n), Params: p} }

func bucket(rate, burst uint32, window fsm.Millis) Params {
	return Params{Algorithm: TokenBucket, Rate: rate, Burst: burst, Window: window}
}

// params returns rules whose burst, if the algorithm has one, equals the rate.
func params(a Algorithm, rate uint32, window fsm.Millis) Params {
	p := Params{Algorithm: a, Rate: rate, Window: window}
	if a == TokenBucket || a == LeakyBucket {
		p.Burst = rate
	}
	return p
}

var everyAlgorithm = []Algorithm{TokenBucket, SlidingWindow, SlidingLog, FixedWindow, LeakyBucket, Concurrency}

func eachAlgorithm(t *testing.T, algorithms []Algorithm, run func(t *testing.T, a Algorithm)) {
	for _, a := range algorithms {
		t.Run(a.String(), func(t *testing.T) { run(t, a) })
	}
}
