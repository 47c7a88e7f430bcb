package console_test

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/console/ui/chart"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

func TestFormatHelpers(t *testing.T) {
	deep := strings.Repeat("[", 5000) + strings.Repeat("]", 5000)
	p := &page.Page{Request: &page.Request{Now: time.UnixMilli(181_000)}}
	for _, test := range []struct{ got, want string }{
		{page.Number(uint64(9007199254740993)), "9,007,199,254,740,993"},
		{page.Number(-123456), "-123,456"},
		{page.Number(0.12345), "0.123"},
		{page.Number(math.NaN()), "–"},
		{page.Short(999_999), "1 M"},
		{page.Bytes(1536), "1.5 KiB"},
		{page.Percent(0.125), "12.5%"},
		{page.Duration(1500 * time.Microsecond), "1.5 ms"},
		{string(must(p.Time(int64(1000)))), `<time datetime="1970-01-01T00:00:01.000Z" title="1970-01-01 00:00:01 UTC">3 min ago</time>`},
		{string(must(p.Time(time.Time{}))), "–"},
		{page.JSON(`{"n":9007199254740993}`), "{\n  \"n\": 9007199254740993\n}"},
		{page.JSON(deep), deep},
		{page.Command("--a=b", "", "it's $x", "*"), `holdfast --a=b '' 'it'\''s $x' '*'`},
		{page.URL("link", "code", "../&", "domain", ""), "link?code=..%2F%26"},
	} {
		if test.got != test.want {
			t.Errorf("got %.200q, want %.200q", test.got, test.want)
		}
	}
}

func TestLocalURLRejectsURLsOutsideConsole(t *testing.T) {
	for _, target := range []string{"//evil.example", "https://evil.example", `\\evil.example`, "javascript:x", "../api", "a/../..", "a?\n", ".//evil.example"} {
		if got := page.LocalURL(target); got != "./" {
			t.Errorf("LocalURL(%q) = %q, want ./", target, got)
		}
	}
}

func TestDiffShowsChangedLinesWithContext(t *testing.T) {
	lines := func(letters string) string { return strings.Join(strings.Split(letters, ""), "\n") }
	for _, test := range []struct{ before, after, want string }{
		{"ab", "ab", ""},
		{"", "a", "+a"},
		{"aa", "a", " a-a"},
		{"abcd", "xbdy", "-a+x b-c d+y"},
		{"abcdefg", "abcdefx", "… c d e f-g+x"},
		{strings.Repeat("a", 2000), strings.Repeat("b", 2000), strings.Repeat("-a", 2000) + strings.Repeat("+b", 2000)},
	} {
		var got strings.Builder
		for _, line := range page.Diff(lines(test.before), lines(test.after)) {
			got.WriteString(line.Sign + line.Text)
		}
		if got.String() != test.want {
			t.Errorf("%.20q to %.20q: got %.40q, want %.40q", test.before, test.after, got.String(), test.want)
		}
	}
}

func TestChartsIncludeValuesAsText(t *testing.T) {
	var points []chart.Point
	for i, v := range []float64{0, 1500, math.NaN(), 700, math.Inf(1)} {
		points = append(points, chart.Point{At: time.Unix(int64(60*i), 0), Value: v})
	}

	golden(t, "charts", string(chart.Lines{Title: "Gaps", Series: []chart.Series{{Name: "<a>", Points: points}, {Name: "none"}}}.HTML()+
		chart.Lines{Title: "One point", Series: []chart.Series{{Points: points[:1]}}}.HTML()+
		chart.Lines{Title: "Empty"}.HTML()+
		chart.Bars{Title: "Bars", Bars: []chart.Bar{{Label: "<a>", URL: "a", Value: 4}, {Label: "b", Value: 1}, {Label: "c"}}}.HTML()))
}

func TestCommandEscapesControlCharacters(t *testing.T) {
	if got, want := page.Command("a\x15id\r"), `holdfast 'a'$'\x15''id'$'\x0d'''`; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
