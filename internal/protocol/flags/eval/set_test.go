package eval

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"testing"
)

func TestCheckRejectsWritesThatBreakOtherItems(t *testing.T) {
	base := load(t, `{"$evaluators":{"staff":true},"flags":{"a":{ON,"targeting":{"$ref":"staff"}},"b":{ON,`+prerequisitesOn("a")+`}}}`)
	for _, test := range []struct {
		put    string
		remove []Name
		want   string
	}{
		{`{}`, []Name{{Segment, "staff"}}, `flag "a": /targeting/$ref: still uses segment "staff"`}, // open-feature/flagd#1875
		{`{}`, []Name{{Flag, "a"}}, `flag "b": /prerequisites/0/flag: still uses flag "a"`},
		{`{"a":{ABC}}`, nil, `flag "b": /prerequisites/0/variant: needs flag "a" to have the variant "on"`},
		{`{"a":{ON,` + prerequisitesOn("b") + `}}`, nil, "cycle: a -> b -> a"},
		{`{"b":{ABC}},"$killed":{"b":"off"}`, nil, `no variant "off" for the kill switch`},
	} {
		put := parseItems(t, `{"flags":`+test.put+`}`)
		_ = expectError(t, base.With(2, put, test.remove).Check(append(names(put), test.remove...)), test.want)
	}

	both := []Name{{Flag, "a"}, {Flag, "b"}}
	if err := base.With(2, nil, both).Check(both); err != nil {
		t.Errorf("removing a flag together with its dependent: %v", err)
	}
}

func TestChainsAcceptedByCheckCanBeEvaluated(t *testing.T) {
	var set *Set
	for length := 2; length <= maxChainLength+1; length++ {
		last := fmt.Sprint(length)
		put := parseItems(t, fmt.Sprintf(`{"flags":{"%d":{ON,%s},%q:{ON}}}`, length-1, prerequisitesOn(last), last))
		set = set.With(1, put, nil)
		switch err := set.Check(names(put)); {
		case length > maxChainLength:
			_ = expectError(t, err, "more than 64 items")
		case err != nil:
			t.Fatal(err)
		default:
			expectResult(t, set, "1", ``, "on DEFAULT")
		}
	}
}

func TestWithLeavesEarlierSetsUnchanged(t *testing.T) {
	template := parseItems(t, `{"flags":{"f":{ON,"targeting":{"$ref":"s"}}}}`)[0]
	random := rand.New(rand.NewPCG(1, 1))
	model := map[string]bool{}

	history := map[*Set][]string{}
	var set *Set
	for i := range 10_000 {
		item := *template
		if item.Key = fmt.Sprint(random.IntN(1000)); random.IntN(10_000) > i { // first the set grows, then it shrinks
			set = set.With(1, []*Item{&item}, nil)
			model[item.Key] = true
		} else {
			set = set.With(1, nil, []Name{item.Name})
			delete(model, item.Key)
		}

		if i%200 == 0 {
			history[set] = slices.Sorted(maps.Keys(model))
		}
	}

	var wg sync.WaitGroup
	for range 2 {
		wg.Go(func() {
			hasKey := func(n Name, key string) bool { return n.Key == key }
			for set, want := range history {
				set.With(2, []*Item{template}, nil)
				if got := names(slices.Collect(set.All(Flag, want[0]))); !slices.EqualFunc(got, want[1:], hasKey) {
					t.Errorf("All: got %v, want %v", got, want[1:])
				}
				if got := set.Dependents(Name{Segment, "s"}); !slices.EqualFunc(got, want, hasKey) {
					t.Errorf("Dependents: got %v, want %v", got, want)
				}
			}
		})
	}
	wg.Wait()
}

func TestDependsOnTime(t *testing.T) {
	timed := load(t, `{"flags":{"f":{OFF,"rollout":{RAMP}}}}`)
	for fields, want := range map[string]bool{
		`"rollout":{RAMP}`:                           true,
		`"targeting":{"var":["$flagd.timestamp",0]}`: true,
		`"targeting":{"var":{"var":"path"}}`:         true,
		`"targeting":{"var":"$flagd.flagKey"}`:       false,
		`"targeting":{"var":"plan"}`:                 false,
	} {
		if got := timed.With(2, parseItems(t, `{"flags":{"f":{OFF,`+fields+`}}}`), nil).DependsOnTime(); got != want {
			t.Errorf("%s: got %t, want %t", fields, got, want)
		}
	}
}

// newTypicalSet returns a set with equal numbers of static flags, targeted flags and percentage splits.
func newTypicalSet(t testing.TB, count int) *Set {
	rules := []string{`{}`, `{"if":[{"ends_with":[{"var":"email"},"@example.com"]},"on","off"]}`, `{"fractional":[["on",25],["off",75]]}`}
	items := make([]*Item, count)
	for i := range items {
		items[i] = parseItems(t, fmt.Sprintf(`{"flags":{"feature-%d":{OFF,"targeting":%s}}}`, i, rules[i%len(rules)]))[0]
	}
	return new(Set).With(1, items, nil)
}

func heapBytes() int {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties the pools
	runtime.ReadMemStats(&stats)
	return int(stats.HeapAlloc)
}

func TestTypicalFlagUsesUnderOneKilobyte(t *testing.T) {
	before := heapBytes()
	set := newTypicalSet(t, 6000)
	if got := (heapBytes() - before) / set.Len(Flag); got >= 1000 {
		t.Errorf("got %d bytes per flag, want less than 1000", got)
	}
}

func BenchmarkLargeSet(b *testing.B) {
	before := heapBytes()
	set := newTypicalSet(b, 100_000)

	size := heapBytes() - before
	put := parseItems(b, `{"flags":{"feature-500":{ON}}}`)
	b.Run("With", func(b *testing.B) {
		for b.Loop() {
			set = set.With(2, put, nil)
		}
		b.ReportMetric(float64(size)/1e6, "MB/set")
	})

	b.Run("Flagd", func(b *testing.B) {
		set.Flagd()
		for b.Loop() {
			set.Flagd()
		}
	})
}
