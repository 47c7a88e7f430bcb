package target

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"unicode"
)

func TestCanonicalMatchesWebPlatformTests(t *testing.T) {
	dir := os.Getenv("HOLDFAST_TESTDATA")
	if dir == "" {
		t.Skip("HOLDFAST_TESTDATA is not set: it names the folder with urltestdata.json of the Web Platform Tests")
	}

	text, err := os.ReadFile(filepath.Join(dir, "urltestdata.json"))
	if err != nil {
		t.Fatal(err)
	}

	var vectors []json.RawMessage
	if err := json.Unmarshal(text, &vectors); err != nil {
		t.Fatal(err)
	}

	accepted := 0
	for _, raw := range vectors {
		var v struct{ Input, Base, Href, Protocol, Username, Password, Hostname string }
		if json.Unmarshal(raw, &v) != nil || (v.Base != "" && !strings.Contains(v.Input, "://")) {
			continue // a comment, or a relative URL
		}
		if v.Base != "" && !strings.HasPrefix(v.Input, "http") {
			continue
		}

		want := v.Href
		if (v.Protocol != "http:" && v.Protocol != "https:") || v.Username+v.Password != "" ||
			strings.Trim(v.Hostname, ".") == "" || strings.ContainsFunc(v.Input, unicode.IsControl) {
			want = ""
		}

		if strings.HasSuffix(v.Hostname, "xn--pokxncvks") || v.Hostname == "xn--" {
			want = "" // the standard accepts these invalid Punycode labels, and the library rejects them
		}

		got, err := Canonical(v.Input)
		if got != want {
			t.Errorf("%q: got %q and error %v, want %q", v.Input, got, err, want)
		}
		if err == nil {
			accepted++
		}
	}

	if accepted < 100 {
		t.Errorf("only %d vectors were accepted, want at least 100", accepted)
	}
}

func TestHostIsNormalized(t *testing.T) {
	for text, want := range map[string]string{
		"https://S.Example.:8443/x": "s.example", "http://0x7f.1": "127.0.0.1", "http://[::ffff:a9fe:a9fe]/": "169.254.169.254",
		"http://[0::1]:81": "::1", `http://good.example\@evil.example/`: "good.example", "http://a.example?b/c": "a.example",
	} {
		canonical, err := Canonical(text)
		if got, _ := Host(canonical); got != want {
			t.Errorf("%s: got host %q and error %v, want %q", text, got, err, want)
		}
	}
}

func TestCanonicalRejectsMalformedHosts(t *testing.T) {
	for host, valid := range map[string]bool{
		"-1": false, "+1.2": false, "1.%2D2.3.": false, "0X-A": false, "－１": false, "[[::1]]": false, "[::1]]": false,
		"xn--.a": false, strings.Repeat("ü", 4000): false,
		"0-1.example": true, "a-1": true, "10-0-0-1.de": true, "a_b.example.": true, "[::1]": true,
	} {
		if got, err := Canonical("http://" + host); (err == nil) != valid {
			t.Errorf("%.20s: got %.40q and error %v, want valid: %t", host, got, err, valid)
		}
	}
}

func TestHostNameAcceptsOnlyBareNames(t *testing.T) {
	for text, want := range map[string]string{
		"Go.Example.": "go.example", "bücher.example": "xn--bcher-kva.example",
		"": "", "https://a.example": "", "a.example:80": "", "a.example/": "", "*.example": "", "a..example": "", "a\"b.example": "",
	} {
		if got, err := HostName(text); got != want || (err == nil) != (want != "") {
			t.Errorf("%q: got %q and error %v, want %q", text, got, err, want)
		}
	}
}

// Browsers parse the canonical URL again, so Canonical must be idempotent.
func FuzzCanonicalURLsAreStable(f *testing.F) {
	for _, seed := range []string{"HTTP://a.example:80/b/../c?d=%zz#é", `http:\\0x7f.1\x`, "https://faß.example/ ^", "http://[::ffff:1.2.3.4]"} {
		f.Add(seed)
	}

	f.Fuzz(func(t *testing.T, text string) {
		first, err := Canonical(text)
		if err != nil {
			return
		}
		if strings.ContainsFunc(first, func(r rune) bool { return r <= ' ' || r > '~' }) {
			t.Errorf("%q becomes %q, which is not printable ASCII", text, first)
		}
		if second, err := Canonical(first); second != first {
			t.Errorf("%q becomes %q, and then %q with error %v", text, first, second, err)
		}
	})
}
