package fsm

import (
	"fmt"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
)

// levelBody serves as both the request, which is empty, and the response, which carries a feature level.
type levelBody struct{ level byte }

func (*levelBody) Decode([]byte) error { return nil }

func (b *levelBody) Append(dst []byte) []byte { return append(dst, b.level) }

// levelRegistry returns a registry with one data type whose commands return the feature level of their log entry. Command 2
// requires the next feature level. If inShard is false, the type has no Slot function, like the catalog.
func levelRegistry(t *testing.T, inShard bool) *Registry {
	t.Helper()
	reportLevel := func(tx *Tx, _ *levelBody) (*levelBody, error) { return &levelBody{byte(tx.Level())}, nil }
	typ := Type{ID: 1, Name: "level", Ops: []Op{Command(1, "now", reportLevel).WholeShard(), Command(2, "next", reportLevel).WholeShard().Since(Level + 1)}}
	if inShard {
		typ.Slot = func(_, _ []byte) (uint16, bool) { return 0, false }
	}

	reg, err := New(typ)
	if err != nil {
		t.Fatal(err)
	}
	return reg
}

func TestNewCommandIsRejectedBelowItsFeatureLevel(t *testing.T) {
	reg := levelRegistry(t, true)
	f := &Frame{Calls: []Call{Noop(), {Type: 1, Op: 1}, {Type: 1, Op: 2}}}
	for level, want := range map[int]bool{Level: false, Level + 1: true} {
		if got := reg.SupportedAt(f, level); got != want {
			t.Errorf("allowed at level %d: got %t, want %t", level, got, want)
		}
	}
}

func TestOnlyEntriesOfKnownLevelsAreExecuted(t *testing.T) {
	for _, tt := range []struct {
		level     int
		inShard   bool
		rejection string
	}{
		{Level, true, ""},
		{Level + 1, true, "upgrade it"},
		{MinLevel - 1, true, AdviceTooOld},
		{MinLevel - 1, false, AdviceTooOld},
		{0, true, AdviceTooOld},
		{0, false, ""},
	} {
		m, err := Open(levelRegistry(t, tt.inShard), fsmtest.NewMemoryStore())
		if err != nil {
			t.Fatal(err)
		}

		e := Entry{Level: tt.level, Time: epoch, Frames: []Frame{{Calls: []Call{{Type: 1, Op: 1}}}}}
		out, err := m.Apply([]LogEntry{{Index: 1, Term: 1, Data: e.Append(nil)}})
		if tt.rejection != "" {
			if !strings.Contains(fmt.Sprint(err), tt.rejection) {
				t.Errorf("%+v: got error %v", tt, err)
			}
			continue
		}

		if err != nil {
			t.Fatalf("%+v: %v", tt, err)
		}
		if got := int(out[0].Frames[0].Results[0].Body[0]); got != tt.level {
			t.Errorf("the command saw level %d, want %d", got, tt.level)
		}
	}
}
