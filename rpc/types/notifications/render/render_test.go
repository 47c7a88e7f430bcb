package render

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
)

func renderBody(language, body, variables string) (string, error) {
	t, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{Language: language, Body: body}}})
	if err != nil {
		return "", fmt.Errorf("compile: %w", err)
	}
	out, err := t.Render(context.Background(), Input{Variables: [][]byte{[]byte(variables)}})
	return out.Body, err
}

func TestTextsAreRendered(t *testing.T) {
	const polish = `{{plural .n "=0" "nic" "one" "# plik" "few" "# pliki" "many" "# plików" "other" "# pliku"}}`
	// Each case is: language, body, variables, expected output.
	for _, c := range [][4]string{
		{"en", `{{.n}} {{.f}} {{gt .n 5}}`, `{"n": 1000000, "f": 1234567.5}`, "1000000 1234567.5 true"},
		{"en", `{{printf "%.2f %.2f %d%%" .a .b .a}}`, `{"a": 5, "b": 5.5}`, "5.00 5.50 5%"},
		{"en", `{{plural .n "# file" "# files"}}`, `{"n": 1}`, "1 file"},
		{"en", `{{plural .n "# file" "# files"}}`, `{"n": "1.0"}`, "1.0 files"},
		{"pl", polish, `{"n": 0}`, "nic"},
		{"pl", polish, `{"n": 22}`, "22 pliki"},
		{"pl", polish, `{"n": 12}`, "12 plików"},
		{"pl", polish, `{"n": 1.5}`, "1.5 pliku"},
		{"en", `{{with index . "name"}}{{.}}{{else}}{{attribute "name" "friend"}}{{end}}`, `{}`, "friend"},
		{"en", `{{len (index . "list")}}`, `{"list": [1]}`, "1"},
		{"en", `{{range 10000}}{{end}}done`, `{}`, "done"},
	} {
		if got, err := renderBody(c[0], c[1], c[2]); err != nil || got != c[3] {
			t.Errorf("render(%s, %s) = %q, %v, want %q", c[1], c[2], got, err, c[3])
		}
	}
}

func TestValidateRejectsInvalidTemplates(t *testing.T) {
	for want, c := range map[string]*pb.Content{
		"content[0].body:2":     {Body: "a\n{{.x"},
		`no template "missing"`: {Body: `{{if .x}}{{template "missing"}}{{end}}`},
		"write track URL":       {Body: `{{.x}}{{track}}`},
		"content[0].html":       {Html: `{{.x}}<a href="`},
		"loop iterations":       {Title: `{{range 10001}}{{end}}`},
		"must not call itself":  {Body: `{{define "a"}}{{template "b"}}{{end}}{{define "b"}}{{if .x}}{{template "a"}}{{end}}{{end}}`},
		"nested more than":      {Body: `{{if .x}}` + strings.Repeat(`{{else if .x}}`, maxDepth) + `{{end}}`},
		"and parentheses":       {Body: `{{.x}}{{` + strings.Repeat("(", maxDepth) + ".x" + strings.Repeat(").y", maxDepth) + `}}`},
		"too deep for HTML":     {Html: strings.Repeat(`{{range .x}}`, 40) + strings.Repeat(`{{end}}`, 40)},
		"not a language tag":    {Language: "not a tag", Body: "x"},
	} {
		if err := NewScheduler().Validate(t.Context(), &pb.Template{Content: []*pb.Content{c}}); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Validate(%v) = %v, want an error containing %q", c, err, want)
		}
	}
}

var maliciousTemplates = []string{
	`{{range 1000000000000}}{{end}}`,
	`{{range 200}}{{range 200}}{{end}}{{end}}`,
	`{{define "a"}}{{template "a"}}{{template "a"}}{{end}}{{template "a"}}`,
	`{{$a := .x}}{{range 99}}{{$a = print $a $a}}{{end}}`,
	`{{$a := .x}}{{range 99}}{{$a = printf "%s%s" $a $a}}{{end}}`,
	`{{$a := "\""}}{{range 99}}{{$a = js $a}}{{end}}`,
	`{{$a := "##"}}{{range 99}}{{$a = plural 1111111 $a (print $a $a)}}{{end}}`,
	`{{printf "%999999d" 1}}`,
	`{{range 9000}}` + strings.Repeat("x", 30) + `{{end}}`,
	`{{range 9000}}` + strings.Repeat(`{{$a := 1}}`, 1000) + `{{end}}`,
}

func TestMaliciousTemplatesExceedResourceLimits(t *testing.T) {
	for _, body := range maliciousTemplates {
		if got, err := renderBody("en", "{{.x}}"+body, `{"x": "x"}`); err == nil {
			t.Errorf("%.80s: got %d bytes, want an error", body, len(got))
		}
	}
}

func TestRenderTimesOutOnSlowCallsButToleratesOneStall(t *testing.T) {
	for name, c := range map[string]struct {
		delay func(call int) time.Duration
		fails bool
	}{
		"slow all the time": {func(int) time.Duration { return time.Millisecond }, true},
		"stalled once":      {func(call int) time.Duration { return map[int]time.Duration{500: time.Hour}[call] }, false},
	} {
		synctest.Test(t, func(t *testing.T) {
			compiled, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{Body: `{{range 5000}}{{attribute "a"}}{{end}}`}}})
			if err != nil {
				t.Fatal(err)
			}

			calls := 0
			_, err = compiled.Render(context.Background(), Input{Attribute: func(string) (string, bool) {
				calls++
				time.Sleep(c.delay(calls))
				return "x", true
			}})
			if (err != nil) != c.fails {
				t.Errorf("%s: Render() = %v after %d calls, want error: %v", name, err, calls, c.fails)
			}
		})
	}
}

func TestRangeCountsSortedKeysEvenIfLoopBreaks(t *testing.T) {
	var keys []string
	for i := range 2500 {
		keys = append(keys, fmt.Sprintf(`"k%d": 1`, i))
	}
	variables := `{"o": {` + strings.Join(keys, ",") + `}}`

	if got, err := renderBody("en", `{{range $k, $v := .o}}{{$k}}{{break}}{{end}}`, variables); got != "k0" || err != nil {
		t.Errorf("one loop: got %q and %v, want k0", got, err)
	}
	if _, err := renderBody("en", `{{range 60}}{{range $.o}}{{break}}{{end}}{{end}}`, variables); err == nil || !strings.Contains(err.Error(), errTooManySteps.Error()) {
		t.Errorf("60 loops: got %v, want %v", err, errTooManySteps)
	}
}

// renderSlowly renders a text with 500 calls that take a millisecond each. busy counts the calls that are in progress.
func renderSlowly(ctx context.Context, t *Template, busy *atomic.Int64) error {
	_, err := t.Render(ctx, Input{Attribute: func(string) (string, bool) {
		busy.Add(1)
		time.Sleep(time.Millisecond)
		busy.Add(-1)
		return "x", true
	}})
	return err
}

func TestSlowRenderingsShareOneSlotAndStopOnCancel(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		scheduler := &Scheduler{slots: make(chan struct{}, 1)}
		compile := func(body string) *Template {
			compiled, err := scheduler.Compile(&pb.Template{Content: []*pb.Content{{Body: body}}})
			if err != nil {
				t.Fatal(err)
			}
			return compiled
		}
		slow := compile(`{{range 500}}{{attribute "a"}}{{end}}`)
		fast := compile(`{{range 500}}x{{end}}`)

		ctx, cancel := context.WithCancel(t.Context())
		var busy atomic.Int64
		var renderings sync.WaitGroup
		for range 32 {
			renderings.Go(func() {
				if err := renderSlowly(ctx, slow, &busy); err == nil || !strings.Contains(err.Error(), context.Canceled.Error()) {
					t.Errorf("got %v, want the rendering cancelled", err)
				}
			})
		}

		// Sleep for longer than renderTimeout, to check that time spent waiting for the concurrency slot does not count toward it.
		time.Sleep(3 * time.Second)
		synctest.Wait()
		if got := busy.Load(); got != 1 {
			t.Errorf("%d slow renderings run at a time, want 1", got)
		}
		began := time.Now()
		if _, err := fast.Render(t.Context(), Input{}); err != nil || time.Since(began) != 0 {
			t.Errorf("a fast rendering: got %v after %v, want it done at once", err, time.Since(began))
		}

		cancel()
		renderings.Wait()
		if took := time.Since(began); took > 100*time.Millisecond {
			t.Errorf("renderings returned %v after cancellation, want at most 100ms", took)
		}
	})
}

func FuzzTemplatesStayWithinTheirLimits(f *testing.F) {
	for _, body := range maliciousTemplates {
		f.Add(body, `{"x": [1, {"y": null}]}`)
	}

	f.Fuzz(func(t *testing.T, text, variables string) {
		compiled, err := NewScheduler().Compile(&pb.Template{Content: []*pb.Content{{Title: "x", Body: text, Html: text}}})
		if err != nil {
			return
		}

		out, err := compiled.Render(context.Background(), Input{Variables: [][]byte{[]byte(variables)}, Channel: pb.Email})
		if err == nil && (len(out.Body) > 3*maxOutputBytes || !utf8.ValidString(out.Body+out.HTML)) {
			t.Errorf("got %d bytes, or a text that is not UTF-8", len(out.Body))
		}
	})
}
