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
		{"Mozilla/5.0 (iPhone; CPU iPhone OS 17_4 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.4 Mobile/15E148 Safari/604.1", Agent{"mobile", "Safari", "iOS", NoBot}, "ios mobile "},
		{"Mozilla/5.0 (iPad; CPU OS 17_4 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Version/17.4 Mobile/15E148 Safari/604.1", Agent{"tablet", "Safari", "iOS", NoBot}, "ios mobile "},
		{"Mozilla/5.0 (Linux; Android 14; Pixel 8) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/124.0.0.0 Mobile Safari/537.36", Agent{"mobile", "Chrome", "Android", NoBot}, "android mobile "},
		{"Mozilla/5.0 (Windows NT 10.0; Win64; x64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/124.0.0.0 Safari/537.36 Edg/124.0.0.0", Agent{"desktop", "Edge", "Windows", NoBot}, "desktop "},
		{"Mozilla/5.0 (Macintosh; Intel Mac OS X 10.15; rv:125.0) Gecko/20100101 Firefox/125.0", Agent{"desktop", "Firefox", "macOS", NoBot}, "desktop "},
		{"Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)", Agent{Device: "bot", Bot: Declared}, ""},
		{"Liferea/1.8.3 (Linux; en_GB.UTF-8; http://liferea.sf.net/)", Agent{"bot", "", "Linux", Declared}, ""},
		{"Mozilla/5.0 (iPhone; CPU iPhone OS 18_1 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Mobile/22B83 Instagram 356.0 (iPhone15,3; iOS 18_1)", Agent{"mobile", "Safari", "iOS", NoBot}, "ios mobile "},
		{"Mozilla/5.0 (Macintosh; Intel Mac OS X 10_15_7) AppleWebKit/605.1.15 (KHTML, like Gecko) CriOS/131 Version/11.1.1 Safari/605.1.15", Agent{"tablet", "Chrome", "iOS", NoBot}, "ios mobile "},
		{"Mozilla/5.0 (Linux; Android 13; SM-X700) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36", Agent{"tablet", "Chrome", "Android", NoBot}, "android mobile "},
		{"Mozilla/5.0 (Linux; Android 11; CUBOT X50) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Mobile Safari/537.36", Agent{"mobile", "Chrome", "Android", NoBot}, "android mobile "},
		{"Mozilla/5.0 (X11; Linux x86_64; Storebot-Google/1.0) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/79.0 Safari/537.36", Agent{"bot", "", "Linux", Declared}, ""},
		{"Mozilla/5.0 (Android 14; Tablet; rv:133.0) Gecko/133.0 Firefox/133.0", Agent{"tablet", "Firefox", "Android", NoBot}, "android mobile "},
		{"Mozilla/5.0 (Android 14; Mobile; rv:133.0) Gecko/133.0 Firefox/133.0", Agent{"mobile", "Firefox", "Android", NoBot}, "android mobile "},
		{"Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36 AcmeMonitor/2", Agent{"bot", "Chrome", "Linux", Suspected}, ""},
		{"okhttp/4.12.0", Agent{Device: "bot", Bot: Unrecognized}, ""},
		{"Dart/3.4 (dart:io)", Agent{Device: "bot", Bot: Unrecognized}, ""},
		{"curl/8.5.0", Agent{Device: "bot", Bot: Declared}, ""},
		{"", Agent{Device: "bot", Bot: Unrecognized}, ""},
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

func TestNameOfAppDoesNotHideItsWebView(t *testing.T) {
	webViews := map[string]string{
		"android": "Mozilla/5.0 (Linux; Android 14; Pixel 8 Build/AP2A.240805.005; wv) AppleWebKit/537.36 (KHTML, like Gecko) Version/4.0 Chrome/127.0.6533.103 Mobile Safari/537.36",
		"ios":     "Mozilla/5.0 (iPhone; CPU iPhone OS 17_5 like Mac OS X) AppleWebKit/605.1.15 (KHTML, like Gecko) Mobile/15E148",
	}

	r := new(Classifier)
	for system, webView := range webViews {
		for _, app := range []string{"Job Search/24.4.0", "Skyscanner/7.120", "Fetch/3.1", "Checkout/2", "Windows App/11", "Yahoo Mail/7.1"} {
			for _, header := range []string{app + " " + webView, webView + " " + app} {
				if got := r.Agent(header); got.IsBot() || got.Device != "mobile" || !got.Matches(system) {
					t.Errorf("%q: got %+v, want a phone with %s", header, got, system)
				}
			}
		}

		if got := r.Agent(webView + " AcmeBot/1.0"); got.Bot != Declared {
			t.Errorf("a bot in the web view of %s: got %+v, want a declared bot", system, got)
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
