package target

import "testing"

func TestWithQueryReplacesParametersOfSameName(t *testing.T) {
	const base = "https://a.example/"
	for _, tt := range []struct{ own, added, want string }{
		{"?a=%zz&&b#f", "", "?a=%zz&&b#f"},
		{"?a=%zz&&b#f", "c+d=1;2&", "?a=%zz&&b&c+d=1;2&#f"},
		{"?a=1&b=2&a=3", "a=4&a=5", "?b=2&a=4&a=5"},
		{"?a%20b=1&A+B=2", "a+b", "?A+B=2&a+b"},
		{"#/route?a=1", "a=2", "?a=2#/route?a=1"},
		{"?", "a=#b", "?a=%23b"},
	} {
		if got := WithQuery(base+tt.own, tt.added); got != base+tt.want {
			t.Errorf("%q with %q: got %q, want %q", tt.own, tt.added, got, base+tt.want)
		}
	}
}
