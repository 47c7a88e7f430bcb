package warning

import (
	"strings"
	"testing"
)

func FuzzAnyTextSurvivesAsPrintableASCII(f *testing.F) {
	f.Add("50 % of menü\n")
	f.Fuzz(func(t *testing.T, text string) {
		value := Encode(text)
		if Decode(value) != text || strings.ContainsFunc(value, func(r rune) bool { return r < ' ' || r > '~' }) {
			t.Errorf("%q is encoded as %q, and decoded as %q", text, value, Decode(value))
		}
	})
}
