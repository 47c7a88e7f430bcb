// Package visitor derives the device, the browser and the country of a visitor from a request.
package visitor

import (
	"fmt"
	"net/netip"
	"os"
	"slices"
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

// parser returns the parser, which never changes. It is built on first use because its tables are large.
var parser = sync.OnceValue(useragent.NewParser)

// Agent describes the program that sent a request. Fields are empty if they are unknown.
type Agent struct {
	Device  string // desktop, mobile, tablet, tv or bot
	Browser string
	System  string
	Bot     bool
}

// Is reports whether the agent meets the device condition of a rule: ios, android, mobile or desktop.
func (a Agent) Is(device string) bool {
	switch device {
	case "ios", "android":
		return strings.EqualFold(a.System, device)
	case "mobile":
		return a.Device == "mobile" || a.Device == "tablet"
	}
	return a.Device == device
}

// Reader describes visitors. It is safe for concurrent use. Its zero value knows no countries.
type Reader struct {
	countries *maxminddb.Reader                         // nil without a database
	agents    [cachedAgents]atomic.Pointer[cachedAgent] // by hash of the header
}

type cachedAgent struct {
	header string
	agent  Agent
}

// Open returns a Reader that finds countries in a MaxMind database. If the path is empty, all countries are unknown.
func Open(geoipPath string) (*Reader, error) {
	r := new(Reader)
	if geoipPath == "" {
		return r, nil
	}
	file, err := os.ReadFile(geoipPath) // not mapped: overwriting a mapped file can crash the process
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
func (r *Reader) Country(addr netip.Addr) string {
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
func (r *Reader) Agent(header string) Agent {
	header = header[:min(len(header), maxAgentBytes)]
	slot := &r.agents[xxh3.HashString(header)%cachedAgents]
	c := slot.Load()
	if c == nil || c.header != header {
		c = &cachedAgent{strings.Clone(header), parseAgent(header)}
		slot.Store(c)
	}
	return c.agent
}

// botSigns mark crawlers and feed readers that the parser does not know by name. Most include a contact address.
var botSigns = []string{"http://", "https://", "@", "crawler", "spider", "preview"}

func parseAgent(header string) Agent {
	parsed := parser().Parse(header)
	a := Agent{Device: strings.ToLower(string(parsed.Device())), Browser: string(parsed.Browser()), System: string(parsed.OS())}
	if parsed.OS() == agents.OSMacOS {
		a.System = "macOS"
	}
	lower := strings.ToLower(header)
	if parsed.IsBot() || a == (Agent{}) || slices.ContainsFunc(botSigns, func(s string) bool { return strings.Contains(lower, s) }) {
		a.Device, a.Bot = "bot", true
	}
	return a
}
