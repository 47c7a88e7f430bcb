package flagdfile

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
)

func TestAdaptRemovesOnlyPartsIgnoredByFlagd(t *testing.T) {
	const never = `{"sem_ver":[{"var":"v"},"=","1.2.3.4"]}`
	rule := func(s string) string { return `{"$evaluators":{"s":` + s + `}}` }
	for _, test := range []struct {
		text, want string // want is empty if nothing changes
		warnings   int
	}{
		{`{"a":1,"b":[{}],"flags":{},"c":2,"$split":"x","d":3}`, `{"flags":{},"$split":"x"}`, 4},
		{`{"flags":{"f":{"key":"f","default_variant":"on"}}}`, `{"flags":{"f":{"default_variant":"on"}}}`, 1},
		{`{"flags":[{"key":"f","metadata":{"a":[],"b":0,"c":null}}]}`, `{"flags":[{"key":"f","metadata":{"b":0}}]}`, 2},
		{rule(`{"!":` + never + `}`), rule(`{"!":{"if":[]}}`), 1},
		{rule(`{"if":[` + never + `,"a",true,"b",{"ends_with":["x",1]},"c","d"]}`), rule(`{"if":[true,"b","d"]}`), 2},
		{rule(`{"if":[true,` + never + `,{"starts_with":["x"]}]}`), rule(`{"if":[true,{"if":[]},{"if":[]}]}`), 2},
		{rule(`{"or":[{"sem_ver":[{"var":"v"},{"var":"op"},1]},{"ends_with":{"var":"pair"}}]}`), "", 0},
		{`{"flags":{"f":{"variants":{"on":` + never + `}}}}`, "", 0},
		{`[1,2]`, "", 0},
	} {
		if test.want == "" {
			test.want = test.text
		}

		for _, text := range []string{test.text, strings.ReplaceAll(test.text, ",", "\n,\r\n")} {
			f := Adapt([]byte(text), Options{})
			var got bytes.Buffer
			if err := json.Compact(&got, f.Text); err != nil || got.String() != test.want || len(f.Warnings) != test.warnings {
				t.Errorf("%q: got %q and %v, want %s and %d warnings", text, f.Text, f.Warnings, test.want, test.warnings)
			}

			if got, want := bytes.Count(f.Text, []byte("\n")), strings.Count(text, "\n"); got != want {
				t.Errorf("%q: got %d line breaks, want %d", text, got, want)
			}
		}
	}
}
