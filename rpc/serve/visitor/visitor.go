// Package visitor derives the device, the browser and the country of a visitor from a request.
package visitor

import (
	"fmt"
	"net/netip"
	"os"
	"regexp"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/medama-io/go-useragent"
	"github.com/medama-io/go-useragent/agents"
	"github.com/oschwald/maxminddb-golang/v2"
	"github.com/zeebo/xxh3"
)

const (
	maxAgentBytes = 512 // the rest of a User-Agent header is ignored
	cachedAgents  = 4096
)

// parser returns the shared, immutable User-Agent parser. It is built on first use because its tables are large.
var parser = sync.OnceValue(useragent.NewParser)

// Agent describes the user agent that sent a request. Unknown fields are empty.
type Agent struct {
	Device  string // desktop, mobile, tablet, tv or bot
	Browser string
	System  string
	Bot     Evidence
}

// Evidence says why an agent counts as a bot. Higher values are more certain.
type Evidence uint8

// The kinds of evidence.
const (
	// NoBot is the agent of a browser or an app.
	NoBot Evidence = iota
	// Unrecognized is an agent that names no browser, system or device, such as an HTTP library. Scripts send these, and so do apps.
	Unrecognized
	// Suspected is a browser's agent with a word that suggests a tool, such as "monitor".
	Suspected
	// Declared is the agent of a known bot, or one that calls itself a bot or gives a contact address.
	Declared
)

// IsBot reports whether there is any evidence that the agent is a bot.
func (a Agent) IsBot() bool { return a.Bot != NoBot }

// Matches reports whether the agent meets the device condition of a short link's targeting rule: ios, android, mobile or desktop.
func (a Agent) Matches(device string) bool {
	switch device {
	case "ios", "android":
		return strings.EqualFold(a.System, device)
	case "mobile":
		return a.Device == "mobile" || a.Device == "tablet"
	}
	return a.Device == device
}

// Classifier classifies visitors. It is safe for concurrent use. The zero value has no GeoIP database.
type Classifier struct {
	countries *maxminddb.Reader                         // nil without a database
	agents    [cachedAgents]atomic.Pointer[cachedAgent] // by hash of the header
}

type cachedAgent struct {
	header string
	agent  Agent
}

// Open returns a Classifier that finds countries in a MaxMind database. If the path is empty, all countries are unknown.
func Open(geoipPath string) (*Classifier, error) {
	r := new(Classifier)
	if geoipPath == "" {
		return r, nil
	}

	file, err := os.ReadFile(geoipPath) // no mmap: overwriting a mapped file can crash the process
	if err != nil {
		return nil, fmt.Errorf("cannot read the GeoIP database: %w", err)
	}

	db, err := maxminddb.OpenBytes(file)
	if err != nil {
		return nil, fmt.Errorf("cannot use %s as GeoIP database: %w; choose a country or city file in MMDB format", geoipPath, err)
	}

	r.countries = db
	return r, nil
}

// Country returns the ISO 3166-1 code of an address, or "".
func (r *Classifier) Country(addr netip.Addr) string {
	db := r.countries
	if db == nil || !addr.IsValid() {
		return ""
	}

	var code string
	if err := db.Lookup(addr.Unmap()).DecodePath(&code, "country", "iso_code"); err != nil || len(code) != 2 {
		return ""
	}
	return strings.ToUpper(code)
}

// Agent parses a User-Agent header.
func (r *Classifier) Agent(header string) Agent {
	header = header[:min(len(header), maxAgentBytes)]
	slot := &r.agents[xxh3.HashString(header)%cachedAgents]

	c := slot.Load()
	if c == nil || c.header != header {
		c = &cachedAgent{strings.Clone(header), parseAgent(header)}
		slot.Store(c)
	}
	return c.agent
}

// botPattern matches the lower-cased User-Agent headers of crawlers, feed readers and tools. Most such headers include a
// contact URL or email address.
var botPattern = regexp.MustCompile(`https?://|www\.|\w@[a-z]|bots?\b|bot[_\d]|crawl|spider|scraper|scrapy|headless|` +
	`lighthouse|phantomjs|selenium|playwright|googleother|-google|google-\w|compatible; *[^ m]`)

// toolPattern matches words that occur in the names of tools, but also in those of apps, such as a barcode scanner.
var toolPattern = regexp.MustCompile(`scrap|scan|preview|fetch|monitor|check|google \w`)

// appPattern matches the headers of mobile apps: Android's web view, iOS's web view, which unlike Safari ends its own part with the build
// number, and the HTTP libraries of both systems.
var appPattern = regexp.MustCompile(`; wv\)|like Gecko\) Mobile/\w+($| [^S]| S[^a])| CFNetwork/|\bDalvik/`)

// botFalsePositives removes the names of browsers, apps and phones that would be false positives for botPattern.
var botFalsePositives = strings.NewReplacer("cubot", "", "compatible; konqueror", "", "google pixel", "", "google nexus", "", "google tv", "")

// iosBuild matches an iOS build number. The parser joins the number's letter with the next word, which can spell a bot's name.
var iosBuild = regexp.MustCompile(`Mobile/\d+[A-Z]\w+`)

// onIOS matches iOS-only browsers. On an iPad, they identify the device as a Mac.
var onIOS = regexp.MustCompile(`\b(CriOS|FxiOS|EdgiOS|OPiOS)/`)

func parseAgent(header string) Agent {
	// An app may put its own name before the agent of its web view, and the parser would read that name as a browser's or a bot's.
	browserPart := header
	isApp := appPattern.MatchString(header)
	if i := strings.Index(header, "Mozilla/"); i > 0 {
		browserPart = header[i:]
	}

	parsed := parser().Parse(iosBuild.ReplaceAllLiteralString(browserPart, "Mobile/15E148"))
	a := Agent{Device: strings.ToLower(string(parsed.Device())), Browser: string(parsed.Browser()), System: string(parsed.OS())}
	isKnownBot := parsed.IsBot() || (browserPart != header && !isApp && parser().Parse(header).IsBot())
	if isApp && (isKnownBot || a.System == "") { // the parser has stumbled over the app's name
		isKnownBot = false
		a = appAgent(header)
	}

	switch {
	case strings.Contains(header, "Macintosh") && onIOS.MatchString(header):
		a.Device = "tablet"
		a.System = string(agents.OSIOS)
	case a.System == string(agents.OSMacOS):
		a.System = "macOS"
	case a.System == string(agents.OSAndroid) && a.Device != "tv" && isAndroidTablet(browserPart):
		a.Device = "tablet"
	}

	words := botFalsePositives.Replace(strings.ToLower(header))
	switch {
	case isKnownBot || botPattern.MatchString(words):
		a.Bot = Declared
	case a == Agent{}:
		a.Bot = Unrecognized
	case !isApp && toolPattern.MatchString(words):
		a.Bot = Suspected
	}

	if a.IsBot() {
		a.Device = "bot"
	}
	return a
}

// appAgent returns the device and the system that the header of an app names, if any.
func appAgent(header string) Agent {
	switch {
	case strings.Contains(header, "Android"):
		return Agent{Device: "mobile", System: string(agents.OSAndroid)}
	case strings.Contains(header, "iPad"):
		return Agent{Device: "tablet", System: string(agents.OSIOS)}
	case strings.Contains(header, "iPhone"):
		return Agent{Device: "mobile", System: string(agents.OSIOS)}
	}
	return Agent{}
}

// isAndroidTablet reports whether the header of a browser on Android is that of a tablet. Firefox says so, and other browsers say
// "Mobile" only on phones.
func isAndroidTablet(header string) bool {
	return strings.Contains(header, "; Tablet;") || (strings.Contains(header, "Safari/") && !strings.Contains(header, "Mobile"))
}
