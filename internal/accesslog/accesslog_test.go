package accesslog

import (
	"strings"
	"testing"
	"time"
)

func TestParse(t *testing.T) {
	const combined = `192.0.2.7 - ann [17/May/2015:10:05:03 +0200] "GET /a%20b?c=1 HTTP/1.1" 200 2030 "http://ref/" "Agent \"x\" (1)"`
	l, err := Parse(combined)
	if err != nil {
		t.Fatal(err)
	}
	want := Line{Address: "192.0.2.7", User: "ann", Time: l.Time, Method: "GET", Path: "/a%20b?c=1", Status: 200, Referrer: "http://ref/", UserAgent: `Agent \"x\" (1)`}
	if l != want {
		t.Errorf("got %+v, want %+v", l, want)
	}
	if want := time.Date(2015, 5, 17, 8, 5, 3, 0, time.UTC); !l.Time.Equal(want) {
		t.Errorf("time %v, want %v", l.Time, want)
	}

	for name, line := range map[string]string{
		"empty":            "",
		"words":            "hello world",
		"bad month":        `1.2.3.4 - - [17/Foo/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 1`,
		"unclosed request": `1.2.3.4 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1 200 1`,
	} {
		if _, err := Parse(line); err == nil {
			t.Errorf("%s: Parse succeeded, want an error", name)
		}
	}

	common, err := Parse(`1.2.3.4 - - [17/May/2015:10:05:03 +0000] "-" 408 -`)
	if err != nil || common.Address != "1.2.3.4" || common.UserAgent != "" {
		t.Errorf("common log format: %+v, %v", common, err)
	}
}

func FuzzParse(f *testing.F) {
	f.Add(`1.2.3.4 - - [17/May/2015:10:05:03 +0000] "GET / HTTP/1.1" 200 1 "-" "x"`)
	f.Fuzz(func(t *testing.T, line string) {
		l, err := Parse(line)
		if err == nil && (l.Address == "" || (l.Time.IsZero() && !strings.Contains(line, "0001"))) {
			t.Errorf("line accepted without an address or a time: %+v", l)
		}
	})
}
