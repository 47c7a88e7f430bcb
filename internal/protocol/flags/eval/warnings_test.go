package eval

import (
	"strings"
	"testing"
)

func TestLikelyMistakesInRulesGetWarnings(t *testing.T) {
	const split, rollout = `{"fractional":[["on",1],["off",99]]}`, `"rollout":{"variant":"on","steps":[{"at":"2030-01-01T00:00:00Z","percent":5}]}`
	for fields, want := range map[string]string{
		`"targeting":` + split: "",
		`"targeting":{"if":[{"==":[` + split + `,"on"]},"on"]},` + rollout:           "",
		`"targeting":{"if":[` + split + `,"on","off"]}`:                              "true for all",
		`"targeting":{"if":[{"and":[{"var":"a"},` + split + `]},"on"]}`:              "true for all",
		`"targeting":{"fractional":["org",["on",1],["off",1]]}`:                      "the constant",
		`"targeting":{"fractional":[["on",0],["off",0]]}`:                            "are 0",
		`"targeting":{"$ref":"staff"}`:                                               "true or false",
		`"targeting":{"and":[{"==":[{"var":"a"},1]},{"$ref":"staff"}]}`:              "true or false",
		`"targeting":{"if":[{">":[{"var":"$flagd.timeStamp"},1]},"on"]}`:             "does not exist",
		`"targeting":{"if":[{">":[{"var":"$flagd.timestamp"},1600000000000]},"on"]}`: "milliseconds",
		`"targeting":{"if":[{"var":"a"},"on","off"]},` + rollout:                     "reaches no client",
		strings.Replace(rollout, "on", "off", 1):                                     "changes nothing",
	} {
		item, err := Parse(Name{Kind: Flag, Key: "f"}, []byte(`{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off",`+fields+`}`))
		if err != nil {
			t.Fatalf("%s: %v", fields, err)
		}
		if got := strings.Join(item.Warnings(), "; "); !strings.Contains(got, want) || (want == "" && got != "") {
			t.Errorf("%s: got %q, want %q", fields, got, want)
		}
	}
}
