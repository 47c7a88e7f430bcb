package conformance

import (
	"encoding/json"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// The notes that a sample can carry. Each comment names the check that the note affects.
const (
	wholeArea    = "whole-area" // tenants: the operation is denied to keys that are limited to one tenant
	public       = "public"     // tenants: every tenant gets the same response
	essential    = "essential"  // full disk: the command is accepted
	reissues     = "reissues"   // retries: the response has a secret or a lease, which a retry replaces or renews
	notStored    = "not-stored" // restore: the response comes from in-memory state, which a backup omits
	tolerates    = "tolerates=" // hostile fields: the field after = may have any value
	responseType = "answer="    // the full name of the response message, for an operation that only exists in frames
)

// sample is a request and its expected response, given that all earlier samples in its file have run.
type sample struct {
	location string        // file and line
	wait     time.Duration // how long to wait before sending the request
	op       string        // serve.Op.Method, or an HTTP method and path
	request  string        // JSON, or any body for HTTP
	want     string        // a part of the response as JSON, or the reason of an error
	notes    []string
	headers  []string // alternating names and values
}

func (s *sample) has(note string) bool { return slices.Contains(s.notes, note) }

// value returns what follows the = of a note, or "".
func (s *sample) value(note string) string {
	for _, n := range s.notes {
		if value, ok := strings.CutPrefix(n, note); ok {
			return value
		}
	}
	return ""
}

// expectsError reports whether the sample expects an error.
func (s *sample) expectsError() bool { return !strings.HasPrefix(s.want, "{") }

var (
	requestLine = regexp.MustCompile(`^(\w+(?: /\S*)?) (\{.*\}|".*")$`)
	knownNote   = regexp.MustCompile(`^(` + strings.Join([]string{wholeArea, public, essential, reissues, notStored, tolerates + `\S+`, responseType + `\S+`}, "|") + `)$`)
)

func samplesFile(area access.Area) string {
	return "rpc/types/" + string(area) + "/testdata/conformance.txt"
}

func readSamples(t *testing.T, area access.Area) []*sample {
	text, err := os.ReadFile("../../../" + samplesFile(area))
	if err != nil {
		t.Fatalf("%s has no samples: write %s as docs/design/conformance.md describes: %v", area, samplesFile(area), err)
	}

	samples, err := parseSamples(samplesFile(area), string(text))
	if err != nil {
		t.Fatal(err)
	}
	return samples
}

func parseSamples(file, text string) (samples []*sample, err error) {
	var wait time.Duration
	var headers []string
	for i, line := range strings.Split(text, "\n") {
		place := fmt.Sprintf("%s:%d", file, i+1)
		line = strings.TrimSpace(line)
		word, rest, _ := strings.Cut(line, " ")
		switch request := requestLine.FindStringSubmatch(line); {
		case line == "" || line[0] == '#':
		case word == "wait":
			if wait, err = time.ParseDuration(rest); err != nil {
				return nil, fmt.Errorf("%s: %w", place, err)
			}
		case word == "header" && len(strings.Fields(rest)) == 2:
			headers = slices.Concat(headers, strings.Fields(rest))
		case request != nil:
			if body, err := strconv.Unquote(request[2]); err == nil {
				request[2] = body
			}
			samples = append(samples, &sample{location: place, wait: wait, op: request[1], request: request[2], headers: headers})
			wait = 0
		case word == "=>" && len(samples) > 0:
			samples[len(samples)-1].want = rest
		case word == "note" && len(samples) > 0:
			notes, _, _ := strings.Cut(rest, "#")
			samples[len(samples)-1].notes = append(samples[len(samples)-1].notes, strings.Fields(notes)...)
		default:
			return nil, fmt.Errorf("%s: use OPERATION {REQUEST}, => {RESPONSE}, => REASON, note NOTE, header NAME VALUE or wait DURATION", place)
		}
	}

	for _, s := range samples {
		if s.want == "" || (!s.expectsError() && !json.Valid([]byte(s.want))) {
			return nil, fmt.Errorf("%s: the next line must be => with JSON or with the reason of an error", s.location)
		}
		if i := slices.IndexFunc(s.notes, func(n string) bool { return !knownNote.MatchString(n) }); i >= 0 {
			return nil, fmt.Errorf("%s: unknown note %q", s.location, s.notes[i])
		}
	}
	return samples, nil
}

// variables holds the values that "?name" placeholders have captured from responses. Later lines refer to them as $name.
type variables map[string]string

var variable = regexp.MustCompile(`\$[a-z_]+`)

func (v variables) expand(text string) string {
	return variable.ReplaceAllStringFunc(text, func(name string) string {
		if value, ok := v[name[1:]]; ok {
			return value
		}
		return name
	})
}

// match reports whether want is a subset of got, and sets the variables that want defines. Lists must have the same length.
func (v variables) match(want, got any) bool {
	switch want := want.(type) {
	case map[string]any:
		object, ok := got.(map[string]any)
		for name := range want {
			ok = ok && v.match(want[name], object[name])
		}
		return ok
	case []any:
		list, ok := got.([]any)
		return ok && slices.EqualFunc(want, list, v.match)
	case string:
		if name, defines := strings.CutPrefix(want, "?"); defines {
			text, _ := got.(string)
			v[name] = text
			return text != ""
		}
	}

	return want == got
}

func TestMalformedSamplesAreRejected(t *testing.T) {
	for _, text := range []string{"Get {}", "Get {}\n=> {", "Get\n=> {}", "Get {}\n=> {}\nnote fast", "wait soon", "=> {}"} {
		if _, err := parseSamples("file", text); err == nil {
			t.Errorf("%q was accepted", text)
		}
	}
}

func TestMatchRequiresAllExpectedFields(t *testing.T) {
	const reply = `{"id": "7", "empty": "", "list": [{"a": 1, "b": 2}]}`
	for want, matches := range map[string]bool{
		`{}`: true, `{"id": "?id", "list": [{"a": 1}]}`: true,
		`{"id": 7}`: false, `{"other": 1}`: false, `{"empty": "?x"}`: false, `{"list": []}`: false, `{"list": [{"a": 2}]}`: false,
	} {
		if got := make(variables).match(decodeJSON(want), decodeJSON(reply)); got != matches {
			t.Errorf("%s: got a match: %v, want %v", want, got, matches)
		}
	}
}

// decodeJSON returns nil for invalid JSON.
func decodeJSON(text string) (value any) {
	_ = json.Unmarshal([]byte(text), &value)
	return value
}
