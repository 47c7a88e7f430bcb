package eval

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
)

func expectError(t *testing.T, err error, want string) *Error {
	t.Helper()
	e, ok := errors.AsType[*Error](err)
	if !ok || !strings.Contains(e.Error(), want) {
		t.Fatalf("got error %v, want an *Error with %q", err, want)
	}
	return e
}

// expectMarked checks that parse returns an error that contains want, at the position marked with ‸ in text.
func expectMarked(t *testing.T, text, want string, parse func([]byte) error) {
	t.Run(want, func(t *testing.T) {
		before, after, _ := strings.Cut(expand(text), "‸")
		e := expectError(t, parse([]byte(before+"\n\n  "+after)), want)
		if e.Line != 3 || e.Column != 3 {
			t.Errorf("got %v, want line 3, column 3", e)
		}
	})
}

func TestParseReportsErrorPosition(t *testing.T) {
	const steps = `{OFF,"rollout":{"variant":"on","steps":[{"at":"2030-01-01T00:00:00Z","percent":1},`
	for _, test := range [][2]string{
		{`{OFF,‸}`, "invalid JSON"},
		{`‸[]`, "must be an object, not a list"},
		{`‸{}`, "/state: is missing"},
		{`{‸"state":{}}`, `must be "ENABLED" or "DISABLED"`},
		{`{OFF,‸"st\u0061te":1}`, `/state: duplicate key "state"`},
		{`{OFF,‸"default_variant":"on"}`, `duplicate of "defaultVariant"`},
		{`{OFF,‸"targetting":{}}`, `unknown field "targetting"`},
		{`{OFF,‸"off_variant":"no"}`, `/off_variant: unknown variant "no"`},
		{`{OFF,"metadata":{‸"a/b":[]}}`, "/metadata/a~1b: must be"},
		{`{OFF,"metadata":{"a":‸1e999}}`, "too large"},
		{`{"state":"ENABLED","variants":{"a":1,‸"b":"1"}}`, "same type"},
		{`{ABC,‸` + prerequisitesOn("g") + `}`, "set offVariant"},
		{`{OFF,"targeting":{"if":[{‸"=":[1,1]},"on"]}}`, `/targeting/if/0/=: unknown operator "="`},
		{`{OFF,"targeting":{"if":[‸{"<":[1,2],">":[1,0]},"on"]}}`, "must be alone"},
		{`{OFF,"targeting":{‸"if":true}}`, "needs a list"},
		{`{OFF,"targeting":{"if":[true,{"fractional":[[‸"onn"]]}]}}`, `unknown variant "onn"`},
		{`{OFF,"targeting":{"fractional":[["on",1],‸["off",0.5]]}}`, "whole numbers"},
		{`{OFF,"targeting":{"sem_ver":["1",‸"==","1"]}}`, "unknown comparison"},
		{`{OFF,"targeting":{"sem_ver":["1","=",‸"1.x"]}}`, "not a semantic version"},
		{strings.Repeat("[", maxNesting) + "‸[]" + strings.Repeat("]", maxNesting), "nested too deeply"},
		// PostHog/posthog#39528
		{steps + `{"at":"2031-01-01T00:00:00Z",‸"percent":150}]}}`, "/rollout/steps/1/percent: step 2 needs a percent from 0 to 100, not 150"},
		{steps + `{"at":"2031-01-01T00:00:00Z",‸"percent":-10}]}}`, "/rollout/steps/1/percent: step 2 needs a percent from 0 to 100, not -10"},
		{steps + `{‸"at":"2029-01-01T00:00:00Z","percent":5}]}}`, "step 2 must be later than step 1"},
	} {
		expectMarked(t, test[0], test[1], func(text []byte) error {
			_, err := Parse(Name{Flag, "f"}, text)
			return err
		})
	}
}

func names(items []*Item) (names []Name) {
	for _, item := range items {
		names = append(names, item.Name)
	}
	return names
}

func TestParseDocumentReportsErrorPosition(t *testing.T) {
	for _, test := range [][2]string{
		{`‸{}`, "/flags: is missing"},
		{`{"flags":{},‸"$split":"old"}`, `must be "flagd-0.15"`},
		{`{"flags":{},"$evaluators":{"s":{‸"nor":[]}}}`, "/$evaluators/s/nor: unknown operator"},
		{`{"flags":{},"$segments":{‸"s":{}}}`, "needs keys"},
		{`{"flags":{},"$segments":{"s":{‸"keys":` + keyList(maxSegmentKeys+1) + `}}}`, "at most 10000"},
		{`{"flags":[{"key":"f",ON},‸{"key":"f",ON}]}`, "defined twice"},
		{`{"flags":{‸"":{ON}}}`, "a name must have"},
		{`{"flags":{‸"..":{ON}}}`, "cannot be a key"},
		// open-feature/flagd#1875
		{`{"flags":{"f":{ON,"targeting":{"if":[{‸"$ref":"staf"},"on"]}}}}`, `/flags/f/targeting/if/0/$ref: segment "staf" does not exist`},
		{`{"flags":{},"$evaluators":{"inner":{‸"$ref":"outer"},"outer":{"$ref":"inner"}}}`, "cycle: inner -> outer -> inner"},
	} {
		expectMarked(t, test[0], test[1], func(text []byte) error {
			items, err := ParseDocument(text)
			if e, ok := errors.AsType[*Error](new(Set).With(1, items, nil).Check(names(items))); ok {
				e.LocateInDocument(text)
				return e
			}
			return err
		})
	}
}

func TestParseCanonicalizesDefinition(t *testing.T) {
	item := parseItems(t, `{"flags":{"f":{"variants": {"b": 1.0, "<": 1e2}, "default_variant": "b", "state": "ENABLED", "targeting": {}, "rollout": null}}}`)[0]
	if want := `{"defaultVariant":"b","state":"ENABLED","variants":{"<":100,"b":1}}`; item.JSON != want {
		t.Errorf("got %s, want %s", item.JSON, want)
	}
}

func TestParseContextRejectsInvalidInput(t *testing.T) {
	for text, want := range map[string]string{`[]`: "must be an object", `{`: "invalid JSON", strings.Repeat(" ", maxContextBytes+1): "larger than"} {
		_, err := ParseContext([]byte(text))
		_ = expectError(t, err, want)
	}
}

func TestFlagdListsUntranslatableFlags(t *testing.T) {
	const split = `"split":{ON,"targeting":{"fractional":[["on"],["off"]]}}`
	for _, test := range []struct{ document, want string }{
		{`{"$split":"flagd-0.15","$killed":{"k":"off"},"flags":{"f":{ON},"k":{OFF,"rollout":{RAMP}},"ramp":{OFF,"rollout":{RAMP}},` + split + `}}`, "ramp split"},
		{`{"flags":{"f":{ON,` + prerequisitesOn("split") + `},` + split + `}}`, "f"},
		{`{"flags":{"f":{ON,"targeting":{"==":[{"var":"id"},9007199254740993]}},"g":{"state":"ENABLED","variants":{"a&b":1},"targeting":{"var":"x"}}}}`, "f g"},
		{`{"$segments":{"s":{"keys":["` + strings.Repeat("k", maxInlinedPerFlag/3) + `"]}},"flags":{"f":{ON,"targeting":{"$ref":"s"}},
			"g":{ON,"targeting":{"or":[{"$ref":"s"},{"$ref":"s"},{"$ref":"s"}]}}}}`, "g"},
	} {
		set := load(t, test.document)
		document, leftOut := set.Flagd()
		if got := strings.Join(leftOut, " "); got != test.want {
			t.Errorf("%.200s: left out %q, want %q", test.document, got, test.want)
		}

		if got, want := load(t, string(document)).Len(Flag), set.Len(Flag)-len(leftOut); got != want {
			t.Errorf("%.200s: got %d flags, want %d", test.document, got, want)
		}
	}
}

// A document is either rejected with a valid line number, or survives a round trip through Set.Document.
func FuzzDocument(f *testing.F) {
	f.Add(expand(`{"$split":"flagd-0.15","metadata":{"a":1.5},"$killed":{"f":"off"},"flags":[{"key":"f",ON,"owners":["é\n"]}]}`))
	f.Add(expand(`{"metadata":{},"$evaluators":{"e":{"$ref":"s"}},"$segments":{"s":{"keys":["u"]}},
		"flags":{"f":{OFF,"rollout":{RAMP,"mode":"linear","bucket_by":"a"}},"g":{ON,"targeting":{"$ref":"e"},` + prerequisitesOn("f") + `}}}`))

	f.Fuzz(func(t *testing.T, text string) {
		items, err := ParseDocument([]byte(text))
		if err != nil {
			if e := expectError(t, err, ""); e.Line < 1 || e.Line > strings.Count(text, "\n")+1 {
				t.Fatalf("got %v, want a line number within the input", e)
			}
			return
		}

		set := new(Set).With(1, items, nil)
		again, err := ParseDocument(set.Document())
		if err != nil || len(again) != len(items) || slices.ContainsFunc(again, func(item *Item) bool {
			return set.Get(item.Name).JSON != item.JSON || set.Get(item.Name).Killed != item.Killed
		}) {
			t.Fatalf("%s changed in the round trip; error %v", set.Document(), err)
		}

		if err := set.Check(names(items)); err != nil {
			_ = expectError(t, err, ": /")
		}

		first, _ := set.Flagd()
		if cached, _ := set.Flagd(); !json.Valid(first) || !bytes.Equal(first, cached) {
			t.Fatalf("got %s, then %s, want the same valid JSON", first, cached)
		}
	})
}

// Every targeting rule yields either a variant or an error, and Evaluate and Explain agree on the result.
func FuzzEvaluate(f *testing.F) {
	for _, rule := range []string{
		`{"fractional":[{"var":"o"},["a",{"%":[{"var":"n"},7]}],["b"]]}`,
		`{"if":[{"sem_ver":[{"var":"s"},"^","1.2.3-a"]},{"substr":[{"cat":{"var":"l"}},-1,1]}]}`,
		`{"reduce":[{"filter":[{"merge":[{"var":"l"},1]},{"in":[{"var":""},[[1,2],"a"]]}]},{"max":{"var":"current"}},0]}`,
		`{"all":[{"missing_some":[1,["x"]]},{"contains_any":[{"map":[[{}],{"set":[{"var":""},"a",1]}]},[1]]}]}`,
	} {
		f.Add(rule, `{"s":"1.2","n":9007199254740993,"l":[1,"a"],"o":{"a":[0.5,null]}}`)
	}

	f.Fuzz(func(t *testing.T, rule, text string) {
		item, err := Parse(Name{Flag, "f"}, []byte(expand(`{ABC,"targeting":`)+rule+`}`))
		context, contextErr := ParseContext([]byte(text))
		if err != nil || contextErr != nil {
			return
		}

		set := new(Set).With(1, []*Item{item}, nil)
		r := set.Evaluate("f", context, start)
		if explained, _ := set.Explain("f", context, start); summary(r) != summary(explained) || (r.Value == nil) == (r.ErrorCode == "") {
			t.Fatalf("Evaluate gives %+v, Explain %+v", r, explained)
		}
	})
}

func TestItemDescribesItsDefinition(t *testing.T) {
	items := parseItems(t, `{"flags":{"bare":{ABC},"full":{"state":"DISABLED","variants":{"yes":true,"no":false},"description":"Cart",
		"owners":["ada"],"targeting":{"or":[{"$ref":"s"},{"$ref":"s"}]},`+prerequisitesOn("g")+`}}}`)
	for i, want := range []string{`true [a b c] "" "" [] []`, `false [no yes] "no" "Cart" [ada] [flag "g" segment "s"]`} {
		it := items[i]
		if got := fmt.Sprintf("%t %v %q %q %v %v", it.Enabled(), it.Variants(), it.OffVariant(), it.Description(), it.Owners(), it.Uses()); got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}
