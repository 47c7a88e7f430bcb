// Package messagetest runs a data type built on package message in an in-memory shard, for the data type's tests.
package messagetest

import (
	"encoding/hex"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// firstQuery is the lowest number of a query; commands have lower numbers.
const firstQuery = 64

// Shard is a shard with one data type and a fake clock. It applies each log entry to two state machines. One stays open, and
// the other is reopened for each entry, so their states diverge if the data type depends on in-memory state that it does
// not persist.
type Shard struct {
	Now fsm.Time
	// Level is the feature level of the next entries, by default fsm.Level.
	Level int
	// LegacyRows is set by TestRowMigration. While it is true, a test should write rows in the legacy format that does not
	// record the hash slot, if its data type has such a format.
	LegacyRows bool
	// HasCalendarRows must be set by the test if some rows expire on a calendar date. A rewind does not change that date, so
	// TestRowMigration only checks that those rows have expired once shard time reaches it again.
	HasCalendarRows bool
	// Recoveries is the value that fsm.Tx.Recoveries returns for the next log entries. A test may only increase it.
	Recoveries uint64
	// Events collects the events of all entries.
	Events []fsm.Event

	t                        testing.TB
	typ                      fsm.Type
	registry                 *fsm.Registry
	machine                  *fsm.Machine
	liveStore, reopenedStore *fsmtest.MemoryStore // the stores of the machine that stays open, and of the one that is reopened
}

// New returns an empty shard.
func New(t testing.TB, typ fsm.Type) *Shard {
	t.Helper()
	registry, err := fsm.New(typ)
	if err != nil {
		t.Fatal(err)
	}

	s := &Shard{Now: 1_700_000_000_000, Level: fsm.Level, t: t, typ: typ, registry: registry, liveStore: fsmtest.NewMemoryStore(), reopenedStore: fsmtest.NewMemoryStore()}
	s.machine = s.open(s.liveStore)
	return s
}

func (s *Shard) open(store *fsmtest.MemoryStore) *fsm.Machine {
	s.t.Helper()
	m, err := fsm.Open(s.registry, store)
	if err != nil {
		s.t.Fatal(err)
	}
	return m
}

// apply applies an entry to both machines and compares their states.
func (s *Shard) apply(e fsm.Entry) fsm.Outcome {
	s.t.Helper()
	if e.Time = s.Now; e.Kind == fsm.Commands || e.Kind == fsm.Sweep {
		e.Level = s.Level
	}

	entry := []fsm.LogEntry{{Index: max(s.machine.Applied().Index, s.Recoveries*fsm.RecoveryStride) + 1, Term: 1, Data: e.Append(nil)}}
	out, err := s.machine.Apply(entry)
	if err != nil {
		s.t.Fatal(err)
	}

	reopened := s.open(s.reopenedStore)
	if _, err := reopened.Apply(entry); err != nil {
		s.t.Fatal(err)
	}

	for _, m := range []*fsm.Machine{s.machine, reopened} {
		if err := m.Flush(); err != nil {
			s.t.Fatal(err)
		}
	}

	if !s.liveStore.Equal(s.reopenedStore) {
		s.t.Fatalf("the state of %s depends on something that it does not store", s.typ.Name)
	}

	if s.typ.Check != nil && !s.machine.Applied().Rewinding() {
		if err := s.typ.Check(s.liveStore.View(), s.Now); err != nil {
			s.t.Fatal(err)
		}
	}

	s.Events = append(s.Events, out[0].Events...)
	return out[0]
}

// Sweep applies Sweep entries until no expired row is left.
func (s *Shard) Sweep() {
	s.t.Helper()
	for next := s.machine.NextExpiry(); next != 0 && next <= s.Now; next = s.machine.NextExpiry() {
		s.apply(fsm.Entry{Kind: fsm.Sweep})
	}
}

// Outage simulates ms milliseconds without a leader.
func (s *Shard) Outage(ms fsm.Time) {
	s.t.Helper()
	s.apply(fsm.Entry{Kind: fsm.NoopEntry})
	s.Now += ms
	s.apply(fsm.Entry{Kind: fsm.TermStart, Level: s.Level})
}

// Rewind sets shard time back by ms milliseconds, and sweeps until the rewind is complete.
func (s *Shard) Rewind(ms fsm.Time) {
	s.t.Helper()
	s.apply(fsm.Entry{Kind: fsm.NoopEntry})
	s.Now -= ms
	for s.apply(fsm.Entry{Kind: fsm.StartRewind}); s.machine.Applied().Rewinding(); {
		s.apply(fsm.Entry{Kind: fsm.Sweep})
	}
}

// Rows returns the number of keys that the data type has stored.
func (s *Shard) Rows() (n int) {
	for key := range s.liveStore.Keys {
		if key[0] == s.typ.ID {
			n++
		}
	}
	return n
}

// Store returns a copy of the shard's store.
func (s *Shard) Store() *fsmtest.MemoryStore { return s.liveStore.Clone() }

// Put stores a row directly, for rows that no command would write.
func (s *Shard) Put(key string, value []byte) {
	fullKey := string([]byte{s.typ.ID}) + key
	s.liveStore.Keys[fullKey], s.reopenedStore.Keys[fullKey] = value, value
	s.machine = s.open(s.liveStore)
}

// Dump returns the keys and values of the data type, sorted, one on each line.
func (s *Shard) Dump() string {
	var b strings.Builder
	for _, key := range slices.Sorted(maps.Keys(s.liveStore.Keys)) {
		if key[0] == s.typ.ID {
			fmt.Fprintf(&b, "%+q %x\n", key[1:], s.liveStore.Keys[key])
		}
	}
	return b.String()
}

// Expiries returns the number of entries in the shard's expiry index.
func (s *Shard) Expiries() (n int) {
	for key := range s.liveStore.Keys {
		if strings.HasPrefix(key, "\x00x") {
			n++
		}
	}
	return n
}

// Frame executes commands in one frame.
func (s *Shard) Frame(calls ...fsm.Call) []fsm.Result {
	s.t.Helper()
	return s.apply(fsm.Entry{Frames: []fsm.Frame{{Calls: calls}}}).Frames[0].Results
}

// Call executes an encoded command or query.
func (s *Shard) Call(number uint8, body []byte) fsm.Result {
	s.t.Helper()
	calls := []fsm.Call{{Type: s.typ.ID, Op: number, Body: body}}
	if number < firstQuery {
		return s.Frame(calls...)[0]
	}

	s.apply(fsm.Entry{Kind: fsm.NoopEntry}) // advances shard time to Now
	results, _, err := s.machine.Query(calls)
	if err != nil {
		s.t.Fatal(err)
	}
	return results[0]
}

// Do executes a command or query and returns its response.
func Do[R any, PR message.Pointer[R], Q any, PQ message.Pointer[Q]](s *Shard, number uint8, req PQ) (PR, error) {
	s.t.Helper()
	body, err := proto.Marshal(req)
	if err != nil {
		s.t.Fatal(err)
	}

	result := s.Call(number, body)
	if err := result.Err(); err != nil {
		return nil, err
	}

	resp := PR(new(R))
	if err := proto.Unmarshal(result.Body, resp); err != nil {
		s.t.Fatal(err)
	}
	return resp, nil
}

// Golden compares the encoding of m with testdata/NAME.hex, which "go test -update" writes. Old logs and databases must
// stay readable, so the file may only change together with a new format version.
func Golden[T any, P message.Pointer[T]](t *testing.T, name string, m P) {
	t.Helper()
	b := make([]byte, m.SizeVT())
	if _, err := m.MarshalToSizedBufferVT(b); err != nil {
		t.Fatal(err)
	}

	fsmtest.GoldenFile(t, name+".hex", hex.EncodeToString(b)+"\n")
	decoded := P(new(T))
	if err := decoded.UnmarshalVT(b); err != nil || !proto.Equal(m, decoded) {
		t.Errorf("%s is decoded as %v with error %v", name, decoded, err)
	}
}

// GoldenFields compares the numbers and types of the fields in some .proto files with testdata/fields.golden.
func GoldenFields(t *testing.T, files ...protoreflect.FileDescriptor) {
	t.Helper()
	var fields strings.Builder
	for _, file := range files {
		for i := range file.Messages().Len() {
			m := file.Messages().Get(i)
			for j := range m.Fields().Len() {
				f := m.Fields().Get(j)
				fmt.Fprintln(&fields, m.Name(), f.Number(), f.Name(), f.Cardinality(), f.Kind())
			}
		}
	}

	fsmtest.GoldenFile(t, "fields.golden", fields.String())
}
