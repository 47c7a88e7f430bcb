package links

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// clickFrom follows a link with a Referer header.
func clickFrom(t *testing.T, c *servetest.Cluster, code, referrer string) {
	t.Helper()
	w := httptest.NewRecorder()
	r := httptest.NewRequest(http.MethodGet, "/"+code, nil)

	r.Header.Set("Referer", referrer)
	if c.Server.HTTP.ServeHTTP(w, r); w.Code != http.StatusFound {
		t.Fatalf("got status %d, want 302", w.Code)
	}
}

func TestStatsSeriesUsesRequestedTimeZone(t *testing.T) {
	testenv.Slow(t)
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "home"})
		time.Sleep(time.Until(time.Date(2000, 10, 7, 0, 10, 0, 0, time.UTC)))

		for range 26 * 24 {
			clickFrom(t, c, "home", "")
			time.Sleep(time.Hour)
		}

		check := func(query, want string) {
			t.Helper()
			_, resp := c.REST("GET", "/api/v1/links/home/stats?"+query, "")

			got := fmt.Sprint(resp["clicks"])
			series, _ := resp["series"].([]any)
			for _, p := range series {
				got += fmt.Sprintf(" %v=%v", p.(map[string]any)["start"], p.(map[string]any)["clicks"])
			}

			if resp["approximate"] == true {
				got += " approximate"
			}
			if got = strings.ReplaceAll(got, "2000-", ""); got != want {
				t.Errorf("%s: got %s, want %s", query, got, want)
			}
		}

		check("interval=month", "624 10-01T00:00:00Z=600 11-01T00:00:00Z=24")
		check("interval=month&time_zone=Asia/Tokyo", "624 10-01T00:00:00+09:00=591 11-01T00:00:00+09:00=33")
		check("exclude_bots=true", "0")
		check("from=0001-01-01&to=2000-10-07", "24 10-07T00:00:00Z=24")
		check("from=2000-11-01T22:00:00+01:00", "3 11-01T00:00:00Z=3")
		check("from=2000-11-01T22:30:00Z", "2 11-01T00:00:00Z=2 approximate")
		check("from=2000-10-29&to=2000-10-30&time_zone=Europe/Zurich", "49 10-29T00:00:00+02:00=25 10-30T00:00:00+01:00=24")
		check("from=2000-10-29T00:00:00Z&to=2000-10-29T02:00:00Z&interval=hour&time_zone=Europe/Zurich", "2 10-29T02:00:00+02:00=1 10-29T02:00:00+01:00=1")
		check("from=2000-10-08&to=2000-10-08&time_zone=America/Sao_Paulo", "23 10-08T01:00:00-02:00=23") // no midnight
		check("from=2000-10-29&to=2000-10-29&time_zone=America/Havana", "25 10-29T00:00:00-04:00=25")    // two midnights
		check("from=2000-10-10&to=2000-10-10&time_zone=Asia/Kolkata", "25 10-10T00:00:00+05:30=25 approximate")
		check("to=2000-10-07T01:00:00Z&interval=hour&time_zone=Asia/Kolkata", "1 10-07T05:30:00+05:30=1")
		time.Sleep(100 * 24 * time.Hour)
		mustCreate(t, client, &pb.CreateRequest{Alias: "home", Reuse: true}) // advances the shard time
		check("to=2000-10-07&interval=hour", "24 10-07T00:00:00Z=24 approximate")
	})
}

func TestStatsRejectBadRequests(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, _ pb.LinksClient) {
		for query, want := range map[string]int{
			"": 404, "interval=week": 400, "time_zone=Mars": 400, "time_zone=Local": 400, "time_zone=./localtime": 400,
			"from=soon": 400, "from=2000-01-02&to=2000-01-01": 400,
		} {
			if got, resp := c.REST("GET", "/api/v1/links/none/stats?"+query, ""); got != want {
				t.Errorf("%s: got %d %v, want %d", query, got, resp, want)
			}
		}
	})
}

func TestStatsCSVEscapesFormulas(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "home", MaxClicks: new(uint32(5))})
		clickFrom(t, c, "home", "https://-a1/")
		clickFrom(t, c, "home", "https://=cmd|x/")

		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/api/v1/links/home/stats.csv", nil))

		const want = `group,value,clicks,unique_visitors
total,exact,2,1
bots,,2,
day,2000-01-01T00:00:00Z,2,1
country,unknown,2,
device,bot,2,
browser,unknown,2,
system,unknown,2,
referrer,'-a1,1,
referrer,unknown,1,
language,unknown,2,
`
		if kind := w.Header().Get("Content-Type"); w.Body.String() != want || !strings.HasPrefix(kind, "text/csv") {
			t.Errorf("got %s\n%s\nwant text/csv\n%s", kind, w.Body, want)
		}
	})
}
