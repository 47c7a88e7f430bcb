package eval

import (
	"encoding/json"
	"fmt"
	"math"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"
)

var start = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// expand replaces abbreviations for fields that many definitions need.
var expand = strings.NewReplacer(
	"OFF", `"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"`,
	"ON", `"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on"`,
	"ABC", `"state":"ENABLED","variants":{"a":1,"b":2,"c":3},"defaultVariant":"b"`,
	"RAMP", `"variant":"on","steps":[{"at":"2030-01-01T00:00:00Z","percent":0},{"at":"2030-01-01T00:01:00Z","percent":25}]`,
).Replace

func parseItems(t testing.TB, document string) []*Item {
	t.Helper()
	items, err := ParseDocument([]byte(expand(document)))
	if err != nil {
		t.Fatal(err)
	}
	return items
}

func load(t testing.TB, document string) *Set {
	t.Helper()
	return (*Set)(nil).With(1, parseItems(t, document), nil)
}

// setWithCondition returns a set whose flag f is on if a condition holds.
func setWithCondition(t *testing.T, condition string) *Set {
	t.Helper()
	return load(t, `{"flags":{"f":{OFF,"targeting":{"if":[`+condition+`,"on","off"]}}}}`)
}

func contextOf(t *testing.T, text string) map[string]any {
	t.Helper()
	context, err := ParseContext([]byte(text))
	if err != nil {
		t.Fatal(err)
	}
	return context
}

func summary(r Result) string {
	return strings.TrimSpace(r.Variant + " " + r.Reason + " " + r.ErrorCode)
}

// expectResult evaluates a flag for a JSON context, and compares "VARIANT REASON ERROR_CODE" with want.
func expectResult(t *testing.T, set *Set, key, context, want string) {
	t.Helper()
	if got := summary(set.Evaluate(key, contextOf(t, context), start)); got != want {
		t.Errorf("%s for %s: got %q, want %q", key, context, got, want)
	}
}

// prerequisitesOn returns a "prerequisites" field that requires each of the flags to serve "on".
func prerequisitesOn(keys ...string) string {
	return `"prerequisites":[{"variant":"on","flag":"` + strings.Join(keys, `"},{"variant":"on","flag":"`) + `"}]`
}

func TestSplitsAssignVariantsAsFlagdDoes(t *testing.T) {
	set := load(t, `{"flags":{
		"banner":{ABC,"targeting":{"fractional":[["a",1],["b",1],["c",1]]}},
		"plan":{ABC,"targeting":{"fractional":[{"var":"org"},["a",1],["b",1],["c",1]]}},
		"edge":{ABC,"targeting":{"fractional":[["a",1],["b",999998],["c",1]]}}}}`)

	// open-feature/flagd#2011
	for i, key := range []string{"u1", "u2", "u3", "u4", "u5", "u6", "jörg", "用户-42", "a very long targeting key that is longer than twenty-three bytes", "👩\u200d🚀"} {
		expectResult(t, set, "banner", `{"targetingKey":"`+key+`"}`, "abcbabbbbc"[i:i+1]+" TARGETING_MATCH")
	}

	// Bucketing values of any type: open-feature/flagd#1601
	for i, org := range strings.Fields(`42 42.0 "42" true {"id":7,"tier":"x"} {"tier":"x","id":7}`) {
		expectResult(t, set, "plan", `{"org":`+org+`}`, "aacacc"[i:i+1]+" TARGETING_MATCH")
	}

	// The lowest, middle and highest hashes: launchdarkly/node-server-sdk#167
	for i, key := range []string{"5nxo1", "uhmgy", "10hw6x"} {
		expectResult(t, set, "edge", `{"targetingKey":"`+key+`"}`, "abc"[i:i+1]+" TARGETING_MATCH")
	}

	// Nothing to hash: open-feature/flagd#1788
	for _, context := range strings.Fields(`{} {"targetingKey":""}`) {
		expectResult(t, set, "banner", context, "b DEFAULT")
	}

	expectResult(t, set, "plan", `{"targetingKey":"u1"}`, "b DEFAULT")
}

// expectValues checks that flag f is on for each value of the attribute x listed in on, and off for each value listed in off. Values
// are separated by spaces, and "-" means that x is missing.
func expectValues(t *testing.T, set *Set, on, off string) {
	t.Helper()
	for want, values := range map[string]string{"on": on, "off": off} {
		for v := range strings.FieldsSeq(values) {
			expectResult(t, set, "f", strings.Replace(`{"x":`+v+`}`, `"x":-}`, "}", 1), want+" TARGETING_MATCH")
		}
	}
}

func TestConditions(t *testing.T) {
	for _, test := range []struct{ rule, on, off string }{
		{`{"==":[X,false]}`, `false`, `- null true`},            // growthbook/growthbook-golang#66
		{`{"!":{"in":[X,["AA","BB"]]}}`, `- null "CC"`, `"AA"`}, // growthbook/growthbook-swift#185
		// diegoholiveira/jsonlogic#61
		{`{"==":[X,null]}`, `- null`, `0`},
		{`{"!=":[X,null]}`, `""`, `- null`},
		// diegoholiveira/jsonlogic#53
		{`{"<":[X,10]}`, `"9"`, `"10"`},
		{`{">":[X,"100"]}`, `1000`, `12`},
		// growthbook/growthbook#6323
		{`{"some":[X,{"===":[{"var":""},0]}]}`, `[0]`, `[]`},
		{`{"some":[X,{"===":[{"var":""},""]}]}`, `[""]`, `[0]`},
		{`{"some":[X,{"===":[{"var":""},false]}]}`, `[false]`, `[0]`},
		// Unleash/unleash-node-sdk#671
		{`{"sem_ver":[X,">=","1.9.0"]}`, `"1.10"`, `1.1 "1.9.0-rc.1" -`},
		{`{"sem_ver":[X,"=","1.2.3"]}`, `"V1.2.3+build7"`, `"01.2.3" "1.2.3.0"`},
		{`{"sem_ver":[X,"<","1.0.0-beta.11"]}`, `"1.0.0-beta.2"`, `"1.0.0"`},
		{`{"sem_ver":[X,"~","2.1.5"]}`, `"2.1"`, `"2.2"`},
		// Integers beyond 2^53
		{`{"==":[X,9007199254740993]}`, `9007199254740993 "9007199254740993"`, `9007199254740992`},
		{`{"in":[X,[18446744073709551615]]}`, `18446744073709551615`, `18446744073709551614 18446744073709551616`},
		{`{"<":[X,-9223372036854775807]}`, `-9223372036854775808`, `-9223372036854775807`},
		{`{"%":[{"+":[X,2]},2]}`, `9007199254740991 9223372036854775807 -9007199254740999`, `9007199254740994`},
		{`{"ends_with":[{"cat":["id",X]},"993"]}`, `9007199254740993`, `9007199254740992`},
	} {
		t.Run(test.rule, func(t *testing.T) {
			expectValues(t, setWithCondition(t, strings.ReplaceAll(test.rule, "X", `{"var":"x"}`)), test.on, test.off)
		})
	}
}

func TestReasons(t *testing.T) {
	set := load(t, `{"$killed":{"killed":"off"},"flags":{
		"static":{OFF,"targeting":{}},
		"disabled":{"state":"DISABLED","variants":{"on":true},"defaultVariant":"on"},
		"killed":{"state":"DISABLED","variants":{"on":true,"off":false},"targeting":{"var":"x"}},
		"undecided":{"state":"ENABLED","variants":{"on":true}},
		"after-killed":{ON,`+prerequisitesOn("killed")+`},
		"after-disabled":{ON,`+prerequisitesOn("disabled")+`},
		"sum":{OFF,"targeting":{"+":[{"var":"x"}]}},
		"named":{"state":"ENABLED","variants":{"a":1,"\"a\"":2},"defaultVariant":"a","targeting":{"var":"x"}}}}`)

	expectResult(t, set, "static", ``, "off STATIC")
	expectResult(t, set, "disabled", ``, "DISABLED") // open-feature/java-sdk-contrib#1850
	expectResult(t, set, "killed", `{"x":"on"}`, "off STATIC")
	expectResult(t, set, "undecided", ``, "DEFAULT")
	expectResult(t, set, "after-killed", `{"x":"on"}`, "off TARGETING_MATCH")
	expectResult(t, set, "after-disabled", ``, "off TARGETING_MATCH")
	expectResult(t, set, "sum", ``, "ERROR PARSE_ERROR")
	expectResult(t, set, "named", ``, "a DEFAULT")
	expectResult(t, set, "named", `{"x":"gold"}`, "ERROR GENERAL") // flipt-io/flipt#3412
	expectResult(t, set, "named", `{"x":"\"a\""}`, `"a" TARGETING_MATCH`)
	expectResult(t, nil, "other", ``, "ERROR FLAG_NOT_FOUND")
}

func TestResultsHaveExactValuesAndCurrentMetadata(t *testing.T) {
	set := load(t, `{"flags":{"f":{"state":"ENABLED","variants":{"a":9007199254740993},"defaultVariant":"a","metadata":{"team":"x"}}}}`)
	for _, version := range []string{"1", "2"} {
		r := set.With(2, parseItems(t, `{"flags":{},"metadata":{"team":"y","v":`+version+`}}`), nil).Evaluate("f", nil, start)
		if r.Value != int64(1<<53+1) || r.JSON != "9007199254740993" || fmt.Sprint(r.Metadata) != "map[team:x v:"+version+"]" {
			t.Errorf("got %+v, want 2^53+1, team x and version %s", r, version)
		}
	}
}

func keyList(count int) string {
	keys := make([]string, count)
	for i := range keys {
		keys[i] = fmt.Sprintf(`"%d"`, i)
	}
	return "[" + strings.Join(keys, ",") + "]"
}

func TestSegmentsMatchKeysOrTheirRule(t *testing.T) {
	set := setWithCondition(t, `{"$ref":"s"}`).With(2, parseItems(t,
		`{"flags":{},"$segments":{"s":{"attribute":"x","keys":`+keyList(maxSegmentKeys)+`,"rule":{"===":[{"var":"x"},"admin"]}}}}`), nil)
	expectValues(t, set, `"0" "9999" 42 "admin"`, `- "10000" "042" true ["1"]`)
}

// open-feature/flagd#1875
func TestNestedSegmentsEvaluateDeterministically(t *testing.T) {
	const document = `{"flags":{"f":{OFF,"targeting":{"if":[{"$ref":"outer"},"on","off"]}}},
		"$evaluators":{"inner":{"ends_with":[{"var":"email"},"@x.example"]},"outer":{"and":[{"$ref":"inner"},{"var":"paid"}]}}}`
	for i := range 30 {
		set := load(t, strings.ReplaceAll(document, ":", ":"+strings.Repeat(" ", i%2)))
		expectResult(t, set, "f", `{"email":"a@x.example","paid":true}`, "on TARGETING_MATCH")
	}
}

// usersInRollout returns which of the users 0 to users-1 get the variant "on" of the flag "ramp" at start+after.
func usersInRollout(set *Set, users int, after time.Duration) (on []int) {
	for i := range users {
		if set.Evaluate("ramp", map[string]any{"targetingKey": fmt.Sprint("user-", i)}, start.Add(after)).Variant == "on" {
			on = append(on, i)
		}
	}
	return on
}

// thomaspoignant/go-feature-flag#4630
func TestLinearRolloutGrowsUntilLastStep(t *testing.T) {
	set := load(t, `{"flags":{"ramp":{OFF,"rollout":{RAMP,"mode":"linear"}}}}`)
	for _, after := range []time.Duration{time.Minute, 10 * time.Minute, 31 * time.Hour} {
		if got, want := usersInRollout(set, 40, after), []int{16, 22, 25, 29, 33, 34, 35, 36, 38, 39}; !slices.Equal(got, want) {
			t.Errorf("after %v: got %v, want %v", after, got, want)
		}
	}

	var before []int
	for after := time.Duration(0); after <= time.Minute; after += 3 * time.Second {
		now := usersInRollout(set, 1000, after)
		if slices.ContainsFunc(before, func(user int) bool { return !slices.Contains(now, user) }) {
			t.Fatalf("after %v a user lost the variant", after)
		}

		if want := 250 * after.Minutes(); math.Abs(float64(len(now))-want) > 40 {
			t.Errorf("after %v: got %d users, want about %.0f", after, len(now), want)
		}
		before = now
	}
}

func TestFullRolloutAppliesUnlessTargetingMatches(t *testing.T) {
	set := load(t, `{"flags":{"ramp":{OFF,"targeting":{"var":"x"},"rollout":{"variant":"on",
		"steps":[{"at":"2029-01-01T00:00:00Z","percent":0},{"at":"2030-01-01T01:00:00+01:00","percent":100}]}}}}`)
	if got := usersInRollout(set, 100, -time.Millisecond); got != nil {
		t.Errorf("before the step: got users %v, want none", got)
	}

	expectOn := "on TARGETING_MATCH"
	expectResult(t, set, "ramp", `{}`, expectOn)
	expectResult(t, set, "ramp", `{"targetingKey":"u"}`, expectOn)
	expectResult(t, set, "ramp", `{"x":"off"}`, "off TARGETING_MATCH")
}

// diamonds returns a document in which f0 reaches f40, and s0 reaches s40, by millions of paths.
func diamonds() string {
	var flags, segments strings.Builder
	for i := range 40 {
		fmt.Fprintf(&flags, `"f%d":{ON,%s},`, i, prerequisitesOn(fmt.Sprint("f", i+1), fmt.Sprint("f", i+2)))
		fmt.Fprintf(&segments, `"s%d":{"and":[{"$ref":"s%d"},{"$ref":"s%[2]d"}]},`, i, i+1)
	}
	return `{"flags":{` + flags.String() + `"f40":{ON},"f41":{ON},"g":{OFF,"targeting":{"$ref":"s0"}}},"$evaluators":{` + segments.String() + `"s40":"on"}}`
}

// growthbook/growthbook-kotlin#221
func TestDiamondDependenciesAreAcceptedAndMemoized(t *testing.T) {
	set := load(t, diamonds())
	if err := set.Check([]Name{{Flag, "f40"}, {Segment, "s40"}}); err != nil {
		t.Fatal(err)
	}

	var wg sync.WaitGroup
	for range 8 {
		wg.Go(func() {
			for range 100 {
				expectResult(t, set, "f0", ``, "on DEFAULT")
				expectResult(t, set, "g", ``, "on TARGETING_MATCH")
			}
		})
	}
	wg.Wait()

	r, lines := set.With(2, parseItems(t, `{"flags":{"f40":{OFF}}}`), nil).Explain("f0", nil, start)
	if want := `not met: flag "f40" serves "off"`; r.Variant != "off" || !strings.Contains(strings.Join(lines, "\n"), want) {
		t.Errorf("got %q and %q, want off and %q", r.Variant, lines, want)
	}
}

func TestExplanation(t *testing.T) {
	set := load(t, `{"$segments":{"beta":{"keys":["ada"]}},"flags":{"base":{ON},"f":{OFF,`+prerequisitesOn("base")+`,"rollout":{RAMP},
		"targeting":{"if":[{"or":[{"$ref":"beta"},{"==":[{"var":"plan"},"pro"]},{"sem_ver":[{"var":"app"},">","2.1"]}]},"on"]}}}}`)
	_, lines := set.Explain("f", contextOf(t, `{"plan":"free","app":"2.0.1"}`), start.Add(time.Hour))

	const want = `prerequisite: flag "base" must serve "on"
  flag "base" has no rules and serves its default variant
  met: flag "base" serves "on"
targetingKey (missing) in the segment's keys is false
segment "beta" is false
plan ("free") == "pro" is false
version app ("2.0.1") > "2.1" is false
targeting chooses no variant
the rollout of "on" is at 25%
the context has no value to bucket by, so it is included only at 100%
result: variant "off" (DEFAULT)`
	if got := strings.Join(lines, "\n"); got != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

type panickingMarshaler struct{}

func (panickingMarshaler) MarshalJSON() ([]byte, error) { panic("broken") }

func TestGoValuesEvaluateLikeTheirJSON(t *testing.T) {
	type plan string
	set := load(t, `{"flags":{"f":{ABC,"targeting":{"fractional":[{"var":""},["a",2000000000]]}}}}`)
	for _, v := range []any{
		7, int8(-7), uint32(7), 7.0, float32(0.1), plan("pro"), json.Number("9007199254740993"), start, time.Second, new(5), (*int)(nil),
		[]string{"a"}, []string(nil), []byte("a"), [2]int{1, 2}, map[string][]int{"a": {1}}, map[int]bool{1: true}, struct{ A int }{1},
	} {
		text, err := json.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}

		// Compare the explanations, because they include the bucket, which is a hash of the whole value.
		r, got := set.Explain("f", map[string]any{"x": v}, start)
		if _, want := set.Explain("f", contextOf(t, `{"x":`+string(text)+`}`), start); r.Variant != "a" || !slices.Equal(got, want) {
			t.Errorf("%T: got %q, want %q", v, got, want)
		}
	}
}

func TestEvaluationIsBounded(t *testing.T) {
	loop := []any{nil, nil}
	loop[0], loop[1] = loop, loop
	context := map[string]any{"loop": loop, "list": make([]int, 1000), "chan": make(chan int), "panics": panickingMarshaler{}, "yes": true}
	context["self"] = map[string]any{"self": context, "a": loop}

	for rule, want := range map[string]string{
		`{"var":"self.self.yes"}`:                "on TARGETING_MATCH",
		`{"==":[{"var":"loop"},{"var":"self"}]}`: "off TARGETING_MATCH",
		`{"var":"chan"}`:                         "ERROR INVALID_CONTEXT",
		`{"var":"panics"}`:                       "ERROR INVALID_CONTEXT",
		`{"fractional":[{"var":"self"},[true]]}`: "ERROR GENERAL",

		`{"some":[{"var":"list"},{"some":[{"var":"list"},{"some":[{"var":"list"},false]}]}]}`:   "ERROR GENERAL",
		`{"reduce":[{"var":"list"},{"cat":[{"var":"accumulator"},{"var":"accumulator"}]},"x"]}`: "ERROR GENERAL",
	} {
		if r, _ := setWithCondition(t, rule).Explain("f", context, start); summary(r) != want {
			t.Errorf("%s: got %+v, want %s", rule, r, want)
		}
	}

	unchecked := load(t, `{"$evaluators":{"s":{"$ref":"s"}},"flags":{"f":{ON,`+prerequisitesOn("f")+`},"g":{ON,"targeting":{"$ref":"s"}}}}`)
	expectResult(t, unchecked, "f", ``, "ERROR GENERAL")
	expectResult(t, unchecked, "g", ``, "ERROR GENERAL")
}

func TestCommonFlagsDoNotAllocate(t *testing.T) {
	set := load(t, `{"metadata":{"a":1},"$segments":{"s":{"keys":["u"]}},"flags":{
		"static":{ON,"metadata":{"b":2}},
		"fractional":{ON,"targeting":{"fractional":[["on",500],["off",500]]}},
		"by-number":{ON,"targeting":{"fractional":[{"var":"org"},["on"],["off"]]}},
		"salted":{ON,"targeting":{"fractional":[{"cat":[{"var":"$flagd.flagKey"},{"var":"org"}]},["on"],["off"]]}},
		"rollout":{OFF,"rollout":{RAMP}},
		"targeting":{ON,"targeting":{"if":[{"and":[{"$ref":"s"},{">":[{"var":"org"},1000]}]},"on"]}}}}`)

	context := map[string]any{"targetingKey": "u", "org": 123456}
	for item := range set.All(Flag, "") {
		if got := testing.AllocsPerRun(200, func() { set.Evaluate(item.Key, context, start) }); got != 0 {
			t.Errorf("%s: got %v allocations, want 0", item.Key, got)
		}
	}
}
