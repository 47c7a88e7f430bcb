package links

import (
	"cmp"
	"maps"
	"math"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/oschwald/maxminddb-golang/v2"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

// loggedClick is a line of an access log, with its expected value in each breakdown (country, device and so on).
type loggedClick struct {
	at     time.Time
	addr   netip.Addr
	header http.Header
	bot    bool
	values map[string]string
}

// readAccessLog computes the expected values of each line independently of the service, except for the user agent parser.
// The log has no Accept-Language headers, and few of its addresses are in the test GeoIP database, so readAccessLog substitutes
// languages and some addresses from fixed lists.
func readAccessLog(t *testing.T, path, geoip string) (list []loggedClick) {
	t.Helper()
	text, readErr := os.ReadFile(path)

	db, err := maxminddb.Open(geoip)
	if err := cmp.Or(readErr, err); err != nil {
		t.Fatal(err)
	}
	defer db.Close()

	agents := new(visitor.Classifier)
	for i, line := range strings.Split(strings.TrimSpace(string(text)), "\n") {
		words := strings.Fields(line)
		quoted := strings.Split(line, `"`)
		if known := []string{"81.2.69.142", "89.160.20.112", "2001:218::1"}; i%100 < len(known) {
			words[0] = known[i%100]
		}

		language := [][2]string{{"", ""}, {"de-CH,en;q=0.5", "de"}, {"EN", "en"}, {"*", ""}}[i%4]
		c := loggedClick{addr: netip.MustParseAddr(words[0]), header: http.Header{"User-Agent": {quoted[5]}, "Accept-Language": {language[0]}}}
		var country string

		c.at, err = time.Parse("[02/Jan/2006:15:04:05", words[3])
		if err := cmp.Or(err, db.Lookup(c.addr).DecodePath(&country, "country", "iso_code")); err != nil {
			t.Fatal(err)
		}

		referrer := "direct"
		if quoted[3] != "-" {
			c.header.Set("Referer", quoted[3])
			referrer = ""
			if u, err := url.Parse(quoted[3]); err == nil {
				referrer = strings.TrimPrefix(strings.ToLower(u.Hostname()), "www.")
			}
		}

		a := agents.Agent(quoted[5])
		c.bot, c.values = a.IsBot(), map[string]string{
			"country": country, "device": a.Device, "browser": a.Browser, "system": a.System, "referrer": referrer, "language": language[1],
		}
		list = append(list, c)
	}

	slices.SortStableFunc(list, func(a, b loggedClick) int { return a.at.Compare(b.at) })
	return list
}

func TestTheClicksOfAnAccessLogGiveTheBreakdownsOfADirectCount(t *testing.T) {
	dir := os.Getenv("HOLDFAST_TESTDATA")
	if dir == "" {
		t.Skip("HOLDFAST_TESTDATA is not set: it names the folder with access.log and GeoLite2-City-Test.mmdb")
	}

	geoip := filepath.Join(dir, "GeoLite2-City-Test.mmdb")
	log := readAccessLog(t, filepath.Join(dir, "access.log"), geoip)

	typ := Type
	typ.Open = func(env serve.Env) (_ *serve.Service, err error) {
		if env.Web.Visitors, err = visitor.Open(geoip); err != nil {
			return nil, err
		}
		return open(env)
	}

	replay := func(t *testing.T, paced bool, codes ...string) {
		t.Helper()
		c := servetest.New(t, nil, typ)
		defer c.Close()

		for _, code := range codes {
			mustCreate(t, pb.NewLinksClient(c.Conn), &pb.CreateRequest{Alias: code})
		}

		sent := make(map[string][]loggedClick)
		begun := time.Now()
		for i, click := range log {
			if paced {
				time.Sleep(click.at.Sub(log[0].at).Truncate(time.Minute) - time.Since(begun))
			}

			code := codes[i%len(codes)]
			w := httptest.NewRecorder()
			r := httptest.NewRequest(http.MethodGet, "/"+code, nil)

			r.RemoteAddr, r.Header, click.at = netip.AddrPortFrom(click.addr, 1).String(), click.header, time.Now()
			if c.Server.HTTP.ServeHTTP(w, r); w.Code != http.StatusFound {
				t.Fatalf("click %d: got status %d, want 302", i, w.Code)
			}
			sent[code] = append(sent[code], click)
		}

		for code, clicks := range sent {
			compareStats(t, c, &pb.StatsRequest{ShortCode: code}, 24*time.Hour, clicks)
			compareStats(t, c, &pb.StatsRequest{ShortCode: code, From: "2000-01-01", ExcludeBots: true}, 24*time.Hour, clicks)
			compareStats(t, c, &pb.StatsRequest{ShortCode: code, From: "2000-01-01", Interval: "hour"}, time.Hour, clicks)
		}
	}

	synctest.Test(t, func(t *testing.T) { replay(t, false, "viral") })
	synctest.Test(t, func(t *testing.T) { replay(t, true, "one", "two", "three") })
}

func compareStats(t *testing.T, c *servetest.Cluster, req *pb.StatsRequest, interval time.Duration, clicks []loggedClick) {
	t.Helper()
	want := map[string]uint32{"link": uint32(len(clicks)), "bots": 0}
	visitors := make(map[string]bool)
	for _, click := range clicks {
		if click.bot {
			if req.ExcludeBots {
				continue
			}
			want["bots"]++
		}

		want["clicks"]++
		want[click.at.UTC().Truncate(interval).Format(time.RFC3339)]++

		for name, value := range click.values {
			want[name+" "+cmp.Or(value, "unknown")]++
		}
		visitors[click.addr.String()+" "+click.header.Get("User-Agent")] = true
	}

	resp, err := pb.NewStatisticsClient(c.Conn).Stats(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}

	got := map[string]uint32{"link": resp.LinkClicks, "clicks": resp.Clicks, "bots": resp.BotClicks}
	for _, p := range resp.Series {
		got[p.Start] = p.Clicks
	}

	for name, values := range resp.Breakdowns {
		for _, v := range values {
			got[name+" "+v.Value] = v.Clicks
		}
	}

	if !maps.Equal(got, want) || got["country SE"] == 0 {
		t.Errorf("%v:\n got %v\nwant %v, with clicks from Sweden", req, got, want)
	}
	if math.Abs(float64(resp.UniqueVisitors)/float64(len(visitors))-1) > 0.05 { // the margin is wide because the visitor hash key is random
		t.Errorf("%v: got %d visitors, want about %d", req, resp.UniqueVisitors, len(visitors))
	}
}
