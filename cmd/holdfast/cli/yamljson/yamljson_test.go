package yamljson

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
)

func TestToJSONPreservesValuesAndLineNumbers(t *testing.T) {
	for text, want := range map[string]string{
		"# comment\na:\n  - 1\n\n  - x":                       "\n{\"a\":\n[1,\n\n\"x\"]}",
		"{on: True, true: off, 1: ~}":                         `{"on":true,"true":"off","1":null}`,
		"[9007199254740993, 1.0, 0x10, 2030-01-01T00:00:00Z]": `[9007199254740993,1.0,16,"2030-01-01T00:00:00Z"]`,
		"[&a {x: 1, y: 2}, {<<: *a, y: 3}]":                   `[{"x":1,"y":2},{"y":3,"x":1}]`,
	} {
		if got, err := ToJSON([]byte(text)); err != nil || string(got) != want {
			t.Errorf("%q: got %q, %v, want %q", text, got, err, want)
		}
	}
}

func TestToJSONRejectsUnrepresentableYAML(t *testing.T) {
	bomb := "- &a0 [xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx]\n"
	for i := range 40 {
		bomb += fmt.Sprintf("- &a%d [*a%d, *a%d]\n", i+1, i, i)
	}

	for _, text := range []string{"", "a\n---\nb", ".inf", "{[a]: b}", "&a [*a]", "&a {<<: *a}", "<<: 1", "!x y", bomb} {
		if _, err := ToJSON([]byte(text)); err == nil {
			t.Errorf("%q was accepted", text)
		}
	}
}

func TestJSONSurvivesRoundTrip(t *testing.T) {
	const want = `{"z":["true","1","","\n a",null,true,1.0,9007199254740993],"!":{},"\u003c\u003c":[]}`
	text, err := ToYAML([]byte(want))
	if err != nil {
		t.Fatal(err)
	}

	if got, err := ToJSON(text); err != nil || strings.ReplaceAll(string(got), "\n", "") != want {
		t.Errorf("got %s, %v, want %s", got, err, want)
	}
}

func FuzzToJSON(f *testing.F) {
	f.Add("a: &a {b: [1, x]}\nc: {<<: [*a]}")
	f.Fuzz(func(t *testing.T, text string) {
		if got, err := ToJSON([]byte(text)); err == nil && !json.Valid(got) {
			t.Errorf("not JSON: %s", got)
		}
	})
}
