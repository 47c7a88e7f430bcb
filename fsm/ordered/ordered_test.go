package ordered

import (
	"cmp"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

// empty is an empty message, used as both request and response.
type empty struct{}

func (*empty) Decode([]byte) error      { return nil }
func (*empty) Append(dst []byte) []byte { return dst }

// newShard returns a shard and a function that runs f as a command in it. f runs twice, because messagetest.Shard applies each
// log entry to two state machines.
func newShard(t *testing.T) (s *messagetest.Shard, inTx func(f func(*fsm.Tx) error)) {
	var run func(*fsm.Tx) error
	s = messagetest.New(t, fsm.Type{ID: 1, Name: "sets", Ops: []fsm.Op{
		fsm.Command(1, "run", func(tx *fsm.Tx, e *empty) (*empty, error) { return e, run(tx) }),
	}})
	return s, func(f func(*fsm.Tx) error) {
		run = f
		if err := s.Call(1, nil).Err(); err != nil {
			t.Fatal(err)
		}
	}
}

const set Set = "s"

func applyToEach(keys []Key, op func(*fsm.Tx, Key) error) func(*fsm.Tx) error {
	return func(tx *fsm.Tx) (err error) {
		for _, k := range keys {
			err = cmp.Or(err, op(tx, k))
		}
		return err
	}
}

func TestSetBehavesLikeASortedSlice(t *testing.T) {
	// The largest size gives three levels of pages.
	for _, size := range []int{3, maxKeys, 10 * maxKeys, 2 * maxKeys * maxKeys} {
		t.Run(fmt.Sprint(size), func(t *testing.T) {
			random := rand.New(rand.NewPCG(1, uint64(size)))
			s, inTx := newShard(t)

			var model []Key
			randomKey := func() Key { return Key{random.Uint64N(4) << 62, random.Uint64N(uint64(size))} }
			compare := func(tx *fsm.Tx) error {
				from := randomKey()
				limit := random.IntN(size)

				at, _ := slices.BinarySearchFunc(model, from, Key.Compare)
				if got, err := set.From(tx, from, limit); !slices.Equal(got, model[at:min(at+limit, len(model))]) {
					t.Fatalf("From(%v, %d) differs from the model; error %v", from, limit, err)
				}

				if got, err := set.From(tx, Key{}, math.MaxInt); !slices.Equal(got, model) {
					t.Fatalf("the %d keys differ from the model's %d; error %v", len(got), len(model), err)
				}

				before := slices.Clone(model[max(at-limit, 0):at])
				slices.Reverse(before)
				if got, err := set.Before(tx, from, limit); !slices.Equal(got, before) {
					t.Fatalf("Before(%v, %d) differs from the model; error %v", from, limit, err)
				}

				got, ok, err := set.First(tx)
				if ok != (len(model) > 0) || (ok && got != model[0]) {
					t.Fatalf("First returned %v, %v, want %v", got, ok, model[:min(1, len(model))])
				}
				return err
			}

			for round := range min(100, 3+20_000/size) {
				keys := make([]Key, size)
				for i := range keys {
					keys[i] = randomKey()
				}
				if round%3 < 2 {
					slices.SortFunc(keys, func(a, b Key) int { return a.Compare(b) * (1 - round%3*2) }) // ascending or descending
				}
				inTx(applyToEach(keys, set.Insert))
				model = append(model, keys...)
				slices.SortFunc(model, Key.Compare)
				model = slices.Compact(model)
				inTx(compare)

				begin := random.IntN(len(model)) * random.IntN(2)
				end := min(len(model), begin+random.IntN(2*len(model)))
				keys = append(slices.Clone(model[begin:end]), Key{Rank: 1}) // the last is not in the set
				random.Shuffle(len(keys), func(i, j int) { keys[i], keys[j] = keys[j], keys[i] })
				inTx(applyToEach(keys, set.Delete))
				model = slices.Delete(model, begin, end)
				inTx(compare)
			}

			if inTx(applyToEach(model, set.Delete)); s.Rows() != 0 {
				t.Errorf("the empty set has %d rows", s.Rows())
			}
		})
	}
}

func TestAscendingKeysFillPagesAndTheTreeShrinksAgain(t *testing.T) {
	s, inTx := newShard(t)
	keys := make([]Key, 10*maxKeys)
	for i := range keys {
		keys[i].ID = uint64(i)
	}

	if inTx(applyToEach(keys, set.Insert)); s.Rows() != 11 {
		t.Errorf("got %d pages, want 10 and the root", s.Rows())
	}
	if inTx(applyToEach(keys[1:], set.Delete)); s.Rows() != 1 {
		t.Errorf("got %d pages for one key", s.Rows())
	}
}

var pageCodec = fsmtest.Codec[fsm.Row]{Decode: decodePage, Samples: map[string]fsm.Row{
	"leaf":  &page{keys: []Key{{1, 70_000}, {math.MaxUint64, 3}}},
	"inner": &page{keys: []Key{{5, 6}}, children: []uint64{2, 1}, lastPage: 2},
}}

func TestEncodingOfPagesDoesNotChange(t *testing.T) {
	fsmtest.Golden(t, map[string]fsmtest.Codec[fsm.Row]{"page": pageCodec})
}

func FuzzPage(f *testing.F) {
	fsmtest.Fuzz(f, pageCodec, func(row fsm.Row) { row.(*page).find(Key{}) })
}
