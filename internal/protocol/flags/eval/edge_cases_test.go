package eval

import (
	"fmt"
	"strings"
	"testing"
	"time"
)

func flagWith(t *testing.T, fields string) *Item {
	t.Helper()
	item, err := Parse(Name{Flag, "f"}, []byte(`{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off",`+fields+`}`))
	if err != nil {
		t.Fatal(err)
	}
	return item
}

func setWith(t *testing.T, split, fields string) *Set {
	t.Helper()
	settings, err := Parse(Name{Kind: Settings}, fmt.Appendf(nil, `{"split":%q}`, split))
	if err != nil {
		t.Fatal(err)
	}
	return (*Set)(nil).With(1, []*Item{settings, flagWith(t, fields)}, nil)
}

const (
	evenSplit   = `"targeting":{"fractional":[["on",50],["off",50]]}`
	halfRollout = `"rollout":{"variant":"on","steps":[{"at":"2000-01-01T00:00:00Z","percent":50}]}`
)

var in2030 = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

func TestNonStringTargetingKeyIsHashedOrRejected(t *testing.T) {
	for _, c := range [][2]string{
		{CurrentSplit, evenSplit}, {CurrentSplit, halfRollout}, {OlderSplit, evenSplit},
		{OlderSplit, `"targeting":{"fractional":[{"var":"targetingKey"},["on",50],["off",50]]}`},
	} {
		set := setWith(t, c[0], c[1])
		evaluateFor := func(key any) Result { return set.Evaluate("f", map[string]any{"targetingKey": key}, in2030) }
		for i := range 50 {
			for _, key := range []any{i, uint8(i), float64(i)} {
				if got, want := evaluateFor(key), evaluateFor(fmt.Sprint(i)); got.Variant != want.Variant || !got.Split {
					t.Fatalf("%s with %T %v: got %+v, want %+v", c, key, key, got, want)
				}
			}
		}

		for _, key := range []any{true, []string{"a"}, struct{ ID int }{1}} {
			if got := evaluateFor(key); got.ErrorCode != CodeInvalidContext {
				t.Errorf("%s with %T: got %+v, want INVALID_CONTEXT", c, key, got)
			}
		}
	}
}

func TestResultSplitIsTrueOnlyIfFractionalChoseVariant(t *testing.T) {
	set := setWith(t, CurrentSplit, `"targeting":{"if":[{"var":"staff"},"on",{"fractional":[["on",1],["off",1]]}]}`)
	for _, staff := range []bool{false, true} {
		if got := set.Evaluate("f", map[string]any{"targetingKey": "ann", "staff": staff}, in2030); got.Split == staff {
			t.Errorf("staff %v: got %+v, want Split only for non-staff", staff, got)
		}
	}
}

func TestTimeComparisonIgnoresFormatAndZone(t *testing.T) {
	at := time.Date(2026, 3, 1, 4, 0, 0, 0, time.UTC)
	for rule, want := range map[string]string{
		`{">=":[{"var":"t"},"2026-03-01T00:00:00Z"]}`:                    "on",
		`{">":[{"var":"t"},"2026-03-01"]}`:                               "on",
		`{"==":[{"var":"t"},"2026-03-01T05:00:00+01:00"]}`:               "on",
		`{"<":["2026-03-01",{"var":"t"},"2026-03-01T04:00:00.5Z"]}`:      "on",
		`{"<":[{"var":"t"},{"var":"$flagd.timestamp"}]}`:                 "on",
		`{">":[{"var":"$flagd.timestamp"},"2029-12-31T23:59:59Z"]}`:      "on",
		`{">":[{"var":"$flagd.timestamp"},"2029-12-31T23:00:00-02:00"]}`: "off",
		`{"<":[{"var":"missing"},"2026-03-01T00:00:00Z"]}`:               "off",
	} {
		set := setWith(t, CurrentSplit, `"targeting":{"if":[`+rule+`,"on"]}`)
		for _, timeValue := range []any{at, at.In(time.FixedZone("", -8*3600)), "2026-03-01T04:00:00.000Z", at.Unix()} {
			if got := set.Evaluate("f", map[string]any{"t": timeValue}, in2030).Variant; got != want {
				t.Errorf("%s with %v: got %s, want %s", rule, timeValue, got, want)
			}
		}
	}

	if document, _ := setWith(t, CurrentSplit, `"targeting":{"if":[{">":[{"var":"$flagd.timestamp"},"1970-01-02"]},"on"]}`).Flagd(); !strings.Contains(string(document), ",86400]") {
		t.Errorf("got %s, want the time as a number for flagd", document)
	}
}

func TestLintFindsRulesThatCanNeverWork(t *testing.T) {
	for rule, want := range map[string]string{
		`{"if":[{"var":"a"},true,false]}`:                           "/targeting/if/1: true is not the name",
		`{"if":[{"var":"a"},"on",["off"]]}`:                         "/targeting/if/2",
		`{"fractional":[[1,50],["off",50]]}`:                        "/targeting/fractional/0/0",
		`{"==":[{"var":"a"},1]}`:                                    "gives true or false",
		`{"if":[{">":[{"var":"$flagd.timestamp"},"1 May"]},"on"]}`:  "cannot be compared with the time",
		`{"if":[{"!":{"==":[{"var":"a"},["x","y"]]}},"on"]}`:        "/targeting/if/0/!/==/1",
		`{"if":[{"in":[{"var":"a"},5]},"on"]}`:                      "nothing is in it",
		`{"if":[{"starts_with":[{"var":"zip"},80]},"on"]}`:          "is not a string",
		`{"if":[{"contains_any":[{"var":"roles"},"admin"]},"on"]}`:  "is not a list",
		`{"if":[{"in":[{"var":"a"},["x"]]},"on",{"var":"choice"}]}`: "<nil>",
	} {
		if got := fmt.Sprint(flagWith(t, `"targeting":`+rule).Lint()); !strings.Contains(got, want) {
			t.Errorf("%s: got %s, want %q", rule, got, want)
		}
	}
}

func TestFlagdOmitsOldSplitsUnlessProvidersSupportThem(t *testing.T) {
	for split, want := range map[string]int{CurrentSplit: 0, OlderSplit: 1, OlderSplitEverywhere: 0} {
		if _, leftOut := setWith(t, split, evenSplit).Flagd(); len(leftOut) != want {
			t.Errorf("%s: got %v, want %d flags left out", split, leftOut, want)
		}
	}
}
