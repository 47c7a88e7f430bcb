package spreadsheet

import (
	"strings"
	"testing"
)

func TestOnlyFormulasAreEscaped(t *testing.T) {
	for cell, want := range map[string]string{
		"Sale": "Sale", "a-b; c": "a-b; c", "'tis": "'tis", "a\r\nb": "a\r\nb",
		"=1": "'=1", "'=1": "''=1", "Sale;=1+1;": "Sale;'=1+1;", "a\t@b": "a\t'@b", "a\n -1": "a\n' -1", `a;"=1"`: `a;'"=1"`,
	} {
		if got := Escape(cell); got != want {
			t.Errorf("%q: got %q, want %q", cell, got, want)
		}
	}
}

func FuzzEscapedCellsHaveNoFormulaAndCanBeRestored(f *testing.F) {
	for _, cell := range []string{"=1", "a;=1", "\t=1", "a;'+1", ";;-", "a; \"@"} {
		f.Add(cell)
	}

	f.Fuzz(func(t *testing.T, cell string) {
		escaped := Escape(cell)
		if got := Unescape(escaped); got != cell {
			t.Errorf("got %q back from %q, want %q", got, escaped, cell)
		}

		for _, part := range strings.FieldsFunc(escaped, func(r rune) bool { return strings.ContainsRune(separators, r) }) {
			if strings.IndexAny(strings.TrimLeft(part, ` "`), "=+-@") == 0 {
				t.Errorf("%q has the formula %q", escaped, part)
			}
		}
	})
}
