package flagdcore

import (
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/open-feature/flagd/core/pkg/evaluator"
	"github.com/open-feature/flagd/core/pkg/logger"
	"github.com/open-feature/flagd/core/pkg/model"
	"github.com/open-feature/flagd/core/pkg/store"
	"github.com/open-feature/flagd/core/pkg/sync"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

func check(t testing.TB, err error) {
	if err != nil {
		t.Helper()
		t.Fatal(err)
	}
}

func loadHoldfast(t testing.TB, document string) *eval.Set {
	items, err := eval.ParseDocument([]byte(document))
	check(t, err)
	return new(eval.Set).With(1, items, nil)
}

func loadFlagd(t testing.TB, document string) *evaluator.JSON {
	log := logger.NewLogger(nil, false)
	flags, err := store.NewStore(log, []string{"test"})
	check(t, err)
	flagd := evaluator.NewJSON(log, flags)
	check(t, flagd.SetState(sync.DataSync{Source: "test", FlagData: document}))
	return flagd
}

// plainStore supplies flags to flagd's evaluator. It bypasses flagd's schema validation, which is slow and only logs warnings.
type plainStore struct {
	store.IStore
	Flags map[string]model.Flag
}

func (s *plainStore) Get(_ context.Context, key string, _ *store.Selector) (model.Flag, model.Metadata, error) {
	return s.Flags[key], model.Metadata{}, nil
}

func (s *plainStore) load(t *testing.T, document string) {
	clear(s.Flags)
	check(t, json.Unmarshal([]byte(document), s))
}

// evalResult holds the parts of an evaluation that both evaluators must agree on.
type evalResult struct {
	variant, reason, code string
	value                 any
}

// evaluateBoth evaluates a flag with Holdfast's evaluator and with flagd's.
func evaluateBoth(t *testing.T, set *eval.Set, flagd *evaluator.JSON, key, contextJSON string) (ours, theirs evalResult) {
	attributes, err := eval.ParseContext([]byte(contextJSON))
	check(t, err)
	r := set.Evaluate(key, attributes, time.Now())
	v := flagd.ResolveAsAnyValue(t.Context(), "", key, attributes)

	theirs = evalResult{v.Variant, v.Reason, "", v.Value}
	if v.Error != nil {
		theirs.code = v.Error.Error()
	}
	if v.Reason == model.FallbackReason { // flagd uses this reason only internally, and sends DEFAULT to clients
		theirs.reason = model.DefaultReason
	}
	return evalResult{r.Variant, r.Reason, r.ErrorCode, r.Value}, theirs
}

func TestRandomFlagsAgreeWithFlagd(t *testing.T) {
	const count = 100_000
	g := generator{rand.New(rand.NewPCG(1, 2))}
	flags := &plainStore{}
	flagd := evaluator.NewJSON(logger.NewLogger(nil, false), flags)
	base := loadHoldfast(t, `{"flags":{},"$evaluators":{"staff":`+staffRule+`}}`)

	reasons := map[string]int{}
	failures := 0
	for i := range count {
		key := fmt.Sprint("flag-", i)
		targeting := "{}"
		attributes := g.context()
		if i%100 != 0 {
			targeting = g.expand("@T", 2+g.IntN(3))
		}

		definition := g.flag(`"targeting":` + targeting)
		item, err := eval.Parse(eval.Name{Kind: eval.Flag, Key: key}, []byte(definition))
		check(t, err)
		flags.load(t, `{"flags":{"`+key+`":`+strings.ReplaceAll(definition, `{"$ref":"staff"}`, staffRule)+`}}`)

		got, want := evaluateBoth(t, base.With(2, []*eval.Item{item}, nil), flagd, key, attributes)
		if got != want {
			t.Errorf("%s: %s\ncontext %s\ngot %v, flagd %v", key, targeting, attributes, got, want)
			if failures++; failures == 10 {
				t.FailNow()
			}
		}
		reasons[got.reason]++
	}

	t.Log(reasons)
	if len(reasons) != 5 || reasons[eval.ReasonTargetingMatch] < count/2 {
		t.Errorf("got reasons %v, want all five, and mostly matches", reasons)
	}
}

// extendedDocument returns flags that use all of Holdfast's extensions. Their rollouts run in the next 20 seconds.
func (g generator) extendedDocument() string {
	var flags []string
	for i := range 10 {
		fields := []string{`"offVariant":"c"`, g.expand(`"targeting":`+g.pick("{}", "@T", `{"some":[[@S,@N],@E]}`, `{"if":[{"$ref":"listed"},"a"]}`), 2)}
		if i > 0 && g.IntN(2) == 0 {
			fields = append(fields, fmt.Sprintf(`"prerequisites":[{"flag":"f%d","variant":%q}]`, g.IntN(i), g.pick("a", "a", "b", "c", "true", "1")))
		}

		if g.IntN(2) == 0 {
			var steps []string
			for _, after := range []time.Duration{2 * time.Second, 9 * time.Second, 16 * time.Second} {
				steps = append(steps, fmt.Sprintf(`{"at":%q,"percent":%s}`, time.Now().Add(after).Format(time.RFC3339), g.pick("0", "33.333", "70", "100")))
			}
			fields = append(fields, fmt.Sprintf(`"rollout":{"variant":"b","mode":%q,"bucketBy":%s,"steps":[%s]}`, g.pick("step", "linear"),
				g.pick(`null`, `"o.n"`, `{"cat":[{"var":"$flagd.flagKey"},{"var":"s"}]}`), strings.Join(steps, ",")))
		}
		flags = append(flags, fmt.Sprintf(`"f%d":%s`, i, g.flag(fields...)))
	}

	return fmt.Sprintf(`{"$evaluators":{"staff":%s},"$segments":{"listed":{"attribute":"x","keys":["a","1","1.5","true"],"rule":%s}},
		"$killed":{"f%d":"a"},"flags":{%s}}`, staffRule, g.pick(`null`, `{"$ref":"staff"}`), g.IntN(10), strings.Join(flags, ","))
}

func TestExportedDocumentEvaluatesSameInFlagd(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // flagd reads the clock itself
		g := generator{rand.New(rand.NewPCG(3, 4))}
		flags := &plainStore{}
		unvalidated := evaluator.NewJSON(logger.NewLogger(nil, false), flags)

		const rounds = 60
		omitted := 0
		for round := range rounds {
			set, flagd := loadHoldfast(t, g.extendedDocument()), unvalidated
			document, leftOut := set.Flagd()
			omitted += len(leftOut)
			// flagd's real store is slow, so only the first rounds use it.
			if flags.load(t, string(document)); round < 3 {
				flagd = loadFlagd(t, string(document))
			}

			for range 20 {
				for item := range set.All(eval.Flag, "") {
					if slices.Contains(leftOut, item.Key) {
						continue
					}
					attributes := g.context()
					if got, want := evaluateBoth(t, set, flagd, item.Key, attributes); got != want {
						t.Fatalf("%s\nas %s\ncontext %s\ngot %v, flagd %v", item.JSON, flags.Flags[item.Key].Targeting, attributes, got, want)
					}
				}
				time.Sleep(time.Second)
			}
		}

		if omitted > 2*rounds {
			t.Errorf("%d of %d flags were left out, want at most a fifth", omitted, 10*rounds)
		}
	})
}
