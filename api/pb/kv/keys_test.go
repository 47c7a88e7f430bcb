package kv

import (
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"
)

func TestKeysAreSpelledWithTheirDatabase(t *testing.T) {
	for _, c := range []struct {
		database  int
		key, text string
	}{
		{0, "sess:4f2a", "sess:4f2a"},
		{0, `ann@example.com 100% \é/*`, `ann@example.com 100% \é/*`},
		{1, "a", "@1/a"},
		{15, "", "@15/"},
		{0, "@1/a", "@0/@1/a"},
		{0, "", "@0/"},
		{0, "..", "@0/.."},
		{0, "a\x00\xff~\n\u0085", "a~00~FF~7E~0A~C2~85"},
	} {
		if got := FormatKey(c.database, c.key); got != c.text {
			t.Errorf("FormatKey(%d, %q) = %q, want %q", c.database, c.key, got, c.text)
		}
		if database, key, err := ParseKey(c.text); database != c.database || key != c.key || err != nil {
			t.Errorf("ParseKey(%q) = %d, %q, %v, want %d, %q", c.text, database, key, err, c.database, c.key)
		}
	}
}

func TestOtherSpellingsAreRejected(t *testing.T) {
	tooLong := strings.Repeat("~00", MaxKeyBytes+1)
	for _, text := range []string{"", ".", "@", "@a", "@0/a", "@01/a", "@+1/a", "@-0/a", "@16/a", "~", "~7e", "~41", "~401/a", "a\x00", "\xff", "~C3~A9", tooLong} {
		if database, key, err := ParseKey(text); err == nil {
			t.Errorf("ParseKey(%.20q) = %d, %.20q, want an error", text, database, key)
		}
	}
}

func TestHashTagDecidesTheRoutingKeyAsInRedisCluster(t *testing.T) {
	for text, want := range map[string]string{
		"a": "a", "@3/a": "a", "@0/@a": "@a", "x{a}y{b}": "a", "@1/{a}": "a", "{}{a}": "{}{a}", "{{a}}": "{a", "}{a": "}{a", "{~00}": "~00",
	} {
		if got := RoutingKeyOf(text); got != want {
			t.Errorf("RoutingKeyOf(%q) = %q, want %q", text, got, want)
		}
	}
}

func FuzzEveryKeyHasExactlyOneSpelling(f *testing.F) {
	f.Add(uint8(0), "@1/~7E\xff")
	f.Fuzz(func(t *testing.T, number uint8, input string) {
		if database, key, err := ParseKey(input); err == nil && FormatKey(database, key) != input {
			t.Errorf("%q is a second spelling of %q", input, FormatKey(database, key))
		}

		want := input[:min(len(input), MaxKeyBytes)]
		text := FormatKey(int(number%Databases), want)
		if database, key, err := ParseKey(text); database != int(number%Databases) || key != want || err != nil {
			t.Errorf("ParseKey(%q) = %d, %q, %v, want %d, %q", text, database, key, err, number%Databases, want)
		}
		if !utf8.ValidString(text) || strings.ContainsFunc(text, unicode.IsControl) {
			t.Errorf("%q cannot be the pattern of a grant", text)
		}
	})
}
