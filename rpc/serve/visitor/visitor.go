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
	Bot     bool
}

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
var botPattern = regexp.MustCompile(`https?://|www\.|\w@[a-z]|bots?\b|bot[_\d]|crawl|spider|scrap|scan|preview|fetch|monitor|check|headless|` +
	`lighthouse|phantomjs|selenium|playwright|google[- ]\w|googleother|-google|compatible; *[^ m]`)

// botFalsePositives removes the names of browsers, apps and phones that would be false positives for botPattern.
var botFalsePositives = strings.NewReplacer("cubot", "", "compatible; konqueror", "", "google pixel", "", "google nexus", "", "google tv", "")

// iosBuild matches an iOS build number. The parser joins the number's letter with the next word, which can spell a bot's name.
var iosBuild = regexp.MustCompile(`Mobile/\d+[A-Z]\w+`)

// onIOS matches iOS-only browsers. On an iPad, they identify the device as a Mac.
var onIOS = regexp.MustCompile(`\b(CriOS|FxiOS|EdgiOS|OPiOS)/`)

func parseAgent(header string) Agent {
	parsed := parser().Parse(iosBuild.ReplaceAllLiteralString(header, "Mobile/15E148"))
	a := Agent{Device: strings.ToLower(string(parsed.Device())), Browser: string(parsed.Browser()), System: string(parsed.OS())}
	switch {
	case strings.Contains(header, "Macintosh") && onIOS.MatchString(header):
		a.Device = "tablet"
		a.System = string(agents.OSIOS)
	case parsed.OS() == agents.OSMacOS:
		a.System = "macOS"
	case parsed.OS() == agents.OSAndroid && a.Device == "mobile" && strings.Contains(header, "Safari/") && !strings.Contains(header, "Mobile"):
		a.Device = "tablet" // browsers on Android say "Mobile" only on phones
	}

	if parsed.IsBot() || a == (Agent{}) || botPattern.MatchString(botFalsePositives.Replace(strings.ToLower(header))) {
		a.Device = "bot"
		a.Bot = true
	}
	return a
}
