package visitor

import (
	"regexp"
	"testing"
)

func TestAgentsAreRecognized(t *testing.T) {
	r := new(Classifier)
	for _, tt := range []struct {
		header string
		want   Agent
		rules  string
	}{
		{"Mozilla/5.0 (iPhone; CPU iPhone OS 17_4 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.4 Mobile/15E148 Safari/604.1", Agent{"mobile", "Safari", "iOS", false}, "ios mobile "},
		{"Mozilla/5.0 (iPad; CPU OS 17_4 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.4 Mobile/15E148 Safari/604.1", Agent{"tablet", "Safari", "iOS", false}, "ios mobile "},
		{"Mozilla/5.0 (Linux; Android 14; Pixel 8) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/124.0.0.0 Mobile Safari/537.36", Agent{"mobile", "Chrome", "Android", false}, "android mobile "},
		{"Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/124.0.0.0 Safari/537.36 Edg/124.0.0.0", Agent{"desktop", "Edge", "Windows", false}, "desktop "},
		{"Mozilla/5.0 (Macintosh; Intel Mac OS X 10.15; rv:125.0) Gecko/20100101 Firefox/125.0", Agent{"desktop", "Firefox", "macOS", false}, "desktop "},
		{"Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)", Agent{Device: "bot", Bot: true}, ""},
		{"Liferea/1.8.3 (Linux; en_GB.UTF-8; http://liferea.sf.net/)", Agent{"bot", "", "Linux", true}, ""},
		{"Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Mobile/22B83 Instagram 356.0 (iPhone15,3; iOS 18_1)", Agent{"mobile", "Safari", "iOS", false}, "ios mobile "},
		{"Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/605.1.15 (KHTML, like Gecko) CriOS/131 Version/11.1.1 Safari/605.1.15", Agent{"tablet", "Chrome", "iOS", false}, "ios mobile "},
		{"Mozilla/5.0 (Linux; Android 13; SM-X700) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36", Agent{"tablet", "Chrome", "Android", false}, "android mobile "},
		{"Mozilla/5.0 (Linux; Android 11; CUBOT X50) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Mobile Safari/537.36", Agent{"mobile", "Chrome", "Android", false}, "android mobile "},
		{"Mozilla/5.0 (X11; Linux x86_64; Storebot-Google/1.0) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/79.0 Safari/537.36", Agent{"bot", "", "Linux", true}, ""},
		{"curl/8.5.0", Agent{Device: "bot", Bot: true}, ""},
		{"", Agent{Device: "bot", Bot: true}, ""},
	} {
		got := r.Agent(tt.header)
		rules := ""
		for _, device := range []string{"ios", "android", "mobile", "desktop"} {
			if r.Agent(tt.header).Matches(device) {
				rules += device + " "
			}
		}

		if got != tt.want || rules != tt.rules {
			t.Errorf("%q: got %v and rules %q, want %v and %q", tt.header, got, rules, tt.want, tt.rules)
		}
	}
}

func TestOnlyTheHostOfAReferrerIsKept(t *testing.T) {
	for header, want := range map[string]string{
		"": "direct", "nonsense": "", "https://a<b>c/": "", "android-app://com.slack": "com.slack",
		"https://ann:secret@WWW.Example.com:8443/a@b?c": "example.com",
	} {
		if got := Referrer(header); got != want {
			t.Errorf("%q: got %q, want %q", header, got, want)
		}
	}
}

func TestOpenRejectsOtherFiles(t *testing.T) {
	for _, path := range []string{"missing.mmdb", "visitor.go"} {
		if _, err := Open(path); err == nil {
			t.Errorf("%s: got no error", path)
		}
	}
}

func FuzzHeadersGiveShortPlainValues(f *testing.F) {
	for _, seed := range []string{"https://example.com/", "de-CH,en;q=0.5", "Mozilla/5.0 (Linux; Android 14; \xff) Chrome/1.2", "Mozilla/5.0 (X11; Linux x86_64; rv:1.0) Gecko/20100101 Firefox/1.0"} {
		f.Add(seed)
	}

	r := new(Classifier)
	plain := regexp.MustCompile(`^[\w .-]{0,100}$`)
	f.Fuzz(func(t *testing.T, header string) {
		a := r.Agent(header)
		for _, value := range []string{a.Device, a.Browser, a.System, Referrer(header), Language(header)} {
			if !plain.MatchString(value) {
				t.Errorf("got %q, want a match of %s", value, plain)
			}
		}
	})
}
