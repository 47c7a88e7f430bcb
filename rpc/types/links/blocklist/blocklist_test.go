package blocklist

import (
	"strings"
	"testing"
)

func TestEntriesCoverSubdomainsAndNetworks(t *testing.T) {
	e, err := parse(strings.NewReader("# list\r\nEvil.example. # why\r\n\n*.bücher.example\n0.0.0.0 ads.example\n10.1.2.3/8\n::ffff:192.0.2.1\n2001:db8::/32\n0x7f.1"))
	if err != nil {
		t.Fatal(err)
	}

	var l List
	l.entries.Store(e)

	for host, want := range map[string]bool{
		"evil.example": true, "a..b.evil.example": true, "xn--bcher-kva.example": true, "ads.example": true,
		"10.9.9.9": true, "192.0.2.1": true, "2001:db8::a": true, "127.0.0.1": true,
		"notevil.example": false, "evil.example.org": false, "example": false, "0.0.0.0": false, "11.0.0.1": false, "2001:db9::a": false,
	} {
		if got := l.Blocks(host); got != want {
			t.Errorf("%s: got %t, want %t", host, got, want)
		}
	}
}

func TestParseErrorIncludesLineNumber(t *testing.T) {
	if _, err := parse(strings.NewReader("a.example\nhttps://b.example/x")); err == nil || !strings.Contains(err.Error(), "line 2") {
		t.Errorf("got error %v, want one for line 2", err)
	}
}
