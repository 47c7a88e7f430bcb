package subject_test

import (
	"strings"
	"testing"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

func TestValidValuesAreUnchanged(t *testing.T) {
	for _, v := range []string{"", "alice", "/api/orders?x=1", "é😀", strings.Repeat("a", subject.MaxBytes)} {
		if got := subject.Normalize(v); got != v {
			t.Errorf("Normalize(%q) = %q, want it unchanged", v, got)
		}
	}
}

func TestInvalidValuesAreReplaced(t *testing.T) {
	long := strings.Repeat("/login/é", 100)
	seen := make(map[string]string)
	for _, v := range []string{long, long + "x", "a\x00", "a\xff", "a\xfe", "a?\x00", strings.Repeat("\xff", 10_000)} {
		got := subject.Normalize(v)
		if len(got) > subject.MaxBytes || !utf8.ValidString(got) || strings.Contains(got, "\x00") || got == v {
			t.Errorf("Normalize(%.20q) = %q, want another valid value", v, got)
		}
		if got != subject.Normalize(v) {
			t.Errorf("Normalize(%.20q) returns different values", v)
		}
		if other, taken := seen[got]; taken {
			t.Errorf("Normalize returns the same value for %.20q and %.20q", v, other)
		}
		seen[got] = v
	}

	if got := subject.Normalize(long); !strings.HasPrefix(got, "/login/é/login/") {
		t.Errorf("Normalize of a long path = %q, want it to keep the prefix", got)
	}
	if got := subject.Client("*"); got == "*" || subject.Normalize("*") != "*" {
		t.Errorf("Client(*) = %q, want another value", got)
	}
}

func FuzzFit(f *testing.F) {
	f.Add("a\x00b")
	f.Add(strings.Repeat("é", 300))

	f.Fuzz(func(t *testing.T, v string) {
		got := subject.Client(v)
		if len(got) > subject.MaxBytes || !utf8.ValidString(got) || strings.IndexByte(got, 0) >= 0 || got == "*" {
			t.Errorf("Client(%q) = %q, want a valid name", v, got)
		}

		if again := subject.Client(got); again != got {
			t.Errorf("Client(%q) = %q, want it unchanged", got, again)
		}
	})
}

func TestAddressesAreNormalized(t *testing.T) {
	for given, want := range map[string]string{
		"192.0.2.7": "192.0.2.7", "2001:db8::1": "2001:db8::1", "2001:DB8::1": "2001:db8::1", "2001:0db8:0:0:0:0:0:1": "2001:db8::1",
		"::ffff:192.0.2.7": "192.0.2.7", "::FFFF:c000:0207": "192.0.2.7", "fe80::1%eth0": "fe80::1",
		"": "", "localhost": "", "192.0.2.7:80": "", "[::1]": "", "192.0.2.07": "", "192.0.2": "", "1": "", "unknown": "",
	} {
		got, err := subject.Address(given)
		if got != want || (err == nil) != (want != "") {
			t.Errorf("Address(%q) = %q, %v; want %q", given, got, err, want)
		}
	}
}
