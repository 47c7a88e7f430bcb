package space

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
)

func TestSpaceAcceptsEveryTypeThatContentFitsButNoDisguisedCode(t *testing.T) {
	const (
		webM = "\x1a\x45\xdf\xa3\x9f\x42\x82\x84webm"
		heic = "\x00\x00\x00\x18ftypheic\x00\x00\x00\x00mif1heic"
		html = "<html><script>alert(1)</script></html>"
	)

	for _, c := range []struct {
		allowed, content string
		hints            Hints
		want             string // empty if the file is rejected
	}{
		{"text/plain", "Hello, Ann\nThanks, Bob\n", Hints{}, "text/plain"},
		{"text/plain", `{"a": 1}`, Hints{}, "text/plain"},
		{"text/csv", "name;age\nann;3\n", Hints{Name: "People.CSV"}, "text/csv"},
		{"text/csv", "ann\n", Hints{DeclaredType: "text/csv; charset=utf-8"}, "text/csv"},
		{"audio/*", webM + "A_OPUS", Hints{}, "audio/webm"},
		{"audio/*", webM + "A_OPUS V_VP8", Hints{}, ""},
		{"image/heif", heic, Hints{}, "image/heif"},
		{"image/heic", "\x00\x00\x00\x18ftypmif1\x00\x00\x00\x00mif1heic", Hints{}, "image/heic"},
		{"image/heic", "\x00\x00\x00\x18ftypmif1\x00\x00\x00\x00mif1jpeg", Hints{}, ""},
		{"video/*", heic, Hints{Name: "a.mp4"}, ""},
		{"text/csv", "ann\n", Hints{Name: "a.txt"}, ""},
		{"text/csv", html, Hints{Name: "a.csv", DeclaredType: "text/csv"}, ""},
		{"text/csv", "<img src=a onerror=alert(1)>", Hints{Name: "a.csv"}, ""},
		{"text/plain", "<!--a-->" + html, Hints{}, ""},
		{"image/*", "<!-- a -->\n<svg></svg>", Hints{}, "image/svg+xml"},
		{"text/plain", html, Hints{Name: "a.txt"}, ""},
		{"text/plain", "#!/bin/sh\nrm a\n", Hints{Name: "a.txt"}, ""},
		{"text/plain", `<svg xmlns="http://www.w3.org/2000/svg"/>`, Hints{}, ""},
		{"image/png", "text", Hints{Name: "a.png", DeclaredType: "image/png"}, ""},
		{"application/octet-stream", "text", Hints{}, ""},
	} {
		s := &pb.FileSpace{Types: []string{c.allowed}}
		got := DetectType(s, []byte(c.content), c.hints)
		if !Allows(s, got) {
			got = ""
		}
		if got != c.want {
			t.Errorf("%q with %+v in a space for %s: got %q, want %q", c.content, c.hints, c.allowed, got, c.want)
		}
	}
}
