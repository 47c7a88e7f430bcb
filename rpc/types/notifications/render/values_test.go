package render

import (
	"strings"
	"testing"
)

func TestIntegersAndFractionsAreOneType(t *testing.T) {
	const body = `{{lt .n 50}} {{le .n 50.0}} {{gt .n 49.5}} {{ge .n .limit}} {{eq .n 1 50.0}} {{ne .n 59.99}} {{printf "%s %.1f" .n .n}}`
	for n, want := range map[string]string{
		"49":    "true true false false false true 49 49.0",
		"50":    "false true true true true true 50 50.0",
		"59.99": "false false true true false false 59.99 60.0",
	} {
		if got, err := renderBody("en", body, `{"limit": 50, "n": `+n+`}`); got != want || err != nil {
			t.Errorf("%s: got %q and %v, want %q", n, got, err, want)
		}
	}
}

func TestPlaceholdersForFailuresAreNeverPrinted(t *testing.T) {
	const variables = `{"text": "a", "n": 1.5, "list": [1, null], "object": {"a": 1}}`
	for body, want := range map[string]error{
		`Hello {{index . "first-name"}}`:         errNull,
		`{{index .object "b"}}`:                  errNull,
		`{{$v := index . "b"}}{{$v}}`:            errNull,
		`{{range .list}}{{.}}{{end}}`:            errNull,
		`{{.list}}`:                              errNull,
		`{{print (index . "b")}}`:                errNull,
		`{{index . "b" | urlquery}}`:             errNull,
		`{{printf "%v" (index . "b")}}`:          errNull,
		`{{or (index . "b") (index . "c")}}`:     errNull,
		`{{.object}}`:                            errObject,
		`{{printf "%d" .text}}`:                  errFormat,
		`{{printf "%d" .n}}`:                     errFormat,
		`{{printf "%s %s" .text}}`:               errFormat,
		`{{printf "%s" .text .text}}`:            errFormat,
		`{{printf "%s 100%" .text}}`:             errFormat,
		`{{if lt .text 1}}{{end}}`:               errIncomparable,
		`{{if eq .object .object}}{{end}}`:       errIncomparable,
		`{{if ge (index . "missing") 1}}{{end}}`: errIncomparable,
	} {
		got, err := renderBody("en", body, variables)
		if err == nil || !strings.Contains(err.Error(), want.Error()) || !strings.Contains(err.Error(), "content[0].body:1") {
			t.Errorf("%s: got %q and %v, want the line and %q", body, got, err, want)
		}
	}
}

func TestValuesThatResembleFailuresAreRendered(t *testing.T) {
	const variables = `{"text": "<no value> 5%!", "name": "Émile", "yes": true, "n": 1, "list": ["a", "b"]}`
	for body, want := range map[string]string{
		`{{.text}} {{printf "%s 9%%!" .text}}`:                    "<no value> 5%! <no value> 5%! 9%!",
		`{{or (index . "missing") "friend"}}`:                     "friend",
		`{{eq (index . "missing") "a"}} {{eq .yes true}}`:         "false true",
		`{{slice .name 0 1}} {{slice .name 1 99}}`:                "É mile",
		`{{range slice .list .n}}{{.}}{{end}} {{lt .name "Zoe"}}`: "b false",
	} {
		if got, err := renderBody("en", body, variables); got != want || err != nil {
			t.Errorf("%s: got %q and %v, want %q", body, got, err, want)
		}
	}
}
