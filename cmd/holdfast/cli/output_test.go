package cli

import (
	"strings"
	"testing"
	"unicode/utf8"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

func TestNumbersArePrintedWithoutExponent(t *testing.T) {
	for format, want := range map[string][]string{
		"yaml": {"rate_limit: 1000000000\n", "time_window: 0.5\n", "priority: -1000000\n"},
		"json": {`"rate_limit": 1000000000,`, `"time_window": 0.5,`, `"priority": -1000000,`},
	} {
		var out strings.Builder
		c := &CLI{Format: format, Stdout: &out}
		if err := c.Print(&limitspb.Policy{RateLimit: 1_000_000_000, TimeWindow: 0.5, Priority: -1_000_000}, nil); err != nil {
			t.Fatal(err)
		}

		for _, line := range want {
			if !strings.Contains(out.String(), line) {
				t.Errorf("%s has no %q:\n%s", format, line, out.String())
			}
		}
	}
}

func TestLongProgressLineIsTruncatedAndErased(t *testing.T) {
	var out strings.Builder
	p := &Progress{w: &out, label: "waiting"}
	p.SetMessage(strings.Repeat("ä", 100))

	line := strings.TrimPrefix(out.String(), "\r")
	if n := utf8.RuneCountInString(line); n != textWidth || !strings.HasPrefix(line, "waiting: ") {
		t.Errorf("%d characters, want %d: %s", n, textWidth, line)
	}

	out.Reset()
	p.Done()
	if want := "\r" + strings.Repeat(" ", textWidth) + "\r"; out.String() != want {
		t.Errorf("Done wrote %q, want %q", out.String(), want)
	}
}

func TestUnknownSizeIsDash(t *testing.T) {
	for size, want := range map[float64]string{0: "-", 1: "1 B", 1000: "1000 B", 1536: "1.5 KiB", 20 << 30: "20 GiB"} {
		if got := FormatBytes(size); got != want {
			t.Errorf("%v is %q, want %q", size, got, want)
		}
	}
}

func TestTablesQuoteControlCharacters(t *testing.T) {
	var out strings.Builder
	var c CLI
	c.Stdout = &out
	if err := c.PrintTable(&Table{Rows: [][]string{{"Zoë B", "os=\x1b[2J\nfake\trow"}}}); err != nil {
		t.Fatal(err)
	}

	if want := `Zoë B  "os=\x1b[2J\nfake\trow"` + "\n"; out.String() != want {
		t.Errorf("got %q, want %q", out.String(), want)
	}
}
