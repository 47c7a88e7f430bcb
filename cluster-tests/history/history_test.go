package history

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
)

// testInput is the input of a data type that exists only in these tests.
type testInput struct {
	Weight int `json:"weight"`
}

func (testInput) DataType() string { return "asks" }
func (testInput) Describe() string { return "ask" }

func TestEndDerivesOutcomeFromError(t *testing.T) {
	h := New()
	for _, test := range []struct {
		err  error
		want Outcome
	}{
		{nil, Definite},
		{fmt.Errorf("%w: a node died", client.ErrOutcomeUnknown), Unknown},
		{fmt.Errorf("%w: no leader", client.ErrUnavailable), Failed},
		{errors.New("anything else"), Failed},
	} {
		h.Begin("p", testInput{1}).End("out", client.Trace{Index: 3}, test.err)
		ops := h.Ops()
		op := ops[len(ops)-1]
		if op.Outcome != test.want || (op.Output != nil) != (test.err == nil) || op.Trace.Index != 3 || op.Input != (testInput{1}) {
			t.Errorf("End() with error %v recorded the wrong operation: %+v", test.err, op)
		}
	}
}

// An operation that has not returned may take effect until the end of the history.
func TestUnknownOutcomeExtendsToEndOfHistory(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		h := New()
		time.Sleep(time.Second)
		quick := h.Begin("a", testInput{1})
		lost := h.Begin("b", testInput{2})
		h.Begin("c", testInput{3})
		time.Sleep(time.Second)
		quick.End(1, client.Trace{}, nil)
		lost.End(nil, client.Trace{}, client.ErrOutcomeUnknown)
		time.Sleep(time.Minute)

		ops := h.Ops()
		for i, want := range []time.Duration{2 * time.Second, 62 * time.Second, 62 * time.Second} {
			if ops[i].Call != time.Second || ops[i].Return != want {
				t.Errorf("operation %d: from %s to %s, want %s", i, ops[i].Call, ops[i].Return, want)
			}
		}

		if ops[2].Outcome != Unknown {
			t.Errorf("an operation that never returned has outcome %s, want unknown", ops[2].Outcome)
		}
	})
}

func TestSaveWritesOneLinePerOperation(t *testing.T) {
	h := New()
	h.Begin("p", testInput{2}).End(true, client.Trace{Shard: 1, Client: [16]byte{0xab}, Seq: 4, Op: 5, Index: 6, Time: time.UnixMilli(7).UTC()}, nil)
	h.Begin("q", testInput{3})

	dir := t.TempDir()
	if err := Save(dir, h.Ops()); err != nil {
		t.Fatal(err)
	}

	text, err := os.ReadFile(filepath.Join(dir, File))
	if err != nil {
		t.Fatal(err)
	}

	lines := bytes.Split(bytes.TrimSpace(text), []byte("\n"))
	if len(lines) != 2 {
		t.Fatalf("saved history = %s, want 2 lines", text)
	}

	var first map[string]any
	if err := json.Unmarshal(lines[0], &first); err != nil {
		t.Fatal(err)
	}

	for key, want := range map[string]any{"client": "ab000000000000000000000000000000", "seq": 4.0, "op": 5.0, "index": 6.0, "time": "1970-01-01T00:00:00.007Z", "outcome": "definite", "type": "asks", "output": true} {
		if first[key] != want {
			t.Errorf("JSON field %s = %v, want %v", key, first[key], want)
		}
	}
}
