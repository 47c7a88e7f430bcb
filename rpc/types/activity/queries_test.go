package activity

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

func TestTheAccessLogGivesTheSameResultsInAnyOrder(t *testing.T) {
	log, err := os.ReadFile(filepath.Join(os.Getenv("HOLDFAST_TESTDATA"), "access.log"))
	if err != nil {
		testenv.SkipMissing(t, "access.log in HOLDFAST_TESTDATA")
	}

	for name, reorder := range map[string]func([]string){
		"in order": func([]string) {},
		"reversed": slices.Reverse[[]string],
		"shuffled": func(l []string) {
			rand.New(rand.NewPCG(1, 2)).Shuffle(len(l), func(i, j int) { l[i], l[j] = l[j], l[i] })
		},
	} {
		t.Run(name, func(t *testing.T) {
			lines := strings.Split(strings.TrimSpace(string(log)), "\n")
			reorder(lines)

			withNode(t, func(n *node) {
				n.call("PUT", "", `{"retention_days":0}`).wantStatus(http.StatusOK)
				for _, before := range []int{0, 2500, 5000, 7500, 2500} {
					body, err := json.Marshal(map[string]any{"format": "access-log", "lines": lines[before:][:2500], "lines_before": before})
					n.must(err)
					if n.call("POST", "/import", string(body)).wantJSON("stored", "2500"); before == 2500 {
						n.call("POST", "/export", "{}").wantStatus(http.StatusOK)
					}
				}

				on := func(op, path string) string {
					return fmt.Sprintf(`{"filters":[{"field":"path","op":%q,"value":%q}]}`, op, path)
				}

				const funnel = `"include_bots":true,"window_seconds":86400,"steps":[%s]`
				n.runQuery("trend", `"include_bots":true`).wantJSON("rows.0.events", "10000", "rows.0.people", "1862", "rows.0.sessions", "3224")
				n.runQuery("funnel", fmt.Sprintf(funnel, on("eq", "/projects/xdotool/")+","+on("eq", "/projects/xdotool/xdotool.xhtml"))).wantJSON("rows.0.people", "[191,35]")
				n.runQuery("funnel", fmt.Sprintf(funnel, on("eq", "/")+","+on("prefix", "/blog")+","+on("prefix", "/projects"))).wantJSON("rows.0.people", "[223,28,7]")
			})
		})
	}
}

func TestFunnelCountsSimultaneousEventsAsSeparateSteps(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("Signed Up", "ann", "2026-12-31T13:01:00Z"), n.event("Viewed", "ann", "2026-12-31T13:10:00Z"), n.event("Viewed", "ann", "2026-12-31T13:10:00Z"))
		const steps = `"steps":[{"event":"Signed Up"},{"event":"Viewed"},{"event":"Viewed"},{"event":"Viewed"}]`
		n.beforeAndAfterFlush(func() {
			n.runQuery("funnel", steps).wantJSON("rows.0.people", "[1,1,1,0]")
			n.runQuery("funnel", steps+`,"window_seconds":539`).wantJSON("rows.0.people", "[1,0,0,0]")
		})
	})
}

func TestAnonymousEventsBelongToFirstUserWheneverTheyArrive(t *testing.T) {
	for seed := range uint64(8) {
		withNode(t, func(n *node) {
			events := []string{
				n.event("/a", "/d", ago(9*time.Minute)), n.event("/b", "/d", ago(8*time.Minute)), n.event("/c", "/d", ago(7*time.Minute)),
				n.event("identify", "U1/d", ago(6*time.Minute)), n.event("identify", "U2/d", ago(5*time.Minute)), n.event("/d", "U2/d", ago(4*time.Minute)),
			}

			// Only the order of the two logins matters.
			order := rand.New(rand.NewPCG(seed, 0)).Perm(len(events))
			if first, second := slices.Index(order, 3), slices.Index(order, 4); first > second {
				order[first], order[second] = order[second], order[first]
			}

			for _, i := range order {
				n.send(events[i])
			}

			n.beforeAndAfterFlush(func() {
				n.call("GET", "/people/U1", "").wantJSON("events.#.path", `["/a","/b","/c",""]`, "anonymous_ids", `["d"]`)
				n.call("GET", "/people/d", "").wantJSON("id", "d", "linked_user_id", "U1", "events.#.path", `["/a","/b","/c"]`)
				n.call("GET", "/people/U2", "").wantJSON("events.#.path", `["","/d"]`, "anonymous_ids", `[]`)
				n.runQuery("trend", `"event":"page"`).wantJSON("rows.0.events", "4", "rows.0.people", "2", "rows.0.sessions", "1")
			})
		})
	}
}

func TestSessionEndsOnlyAfterInactivity(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("/", "/d", "2026-01-31T23:50:00Z"), n.event("/", "/d", "2026-02-01T00:10:00Z"))
		n.beforeAndAfterFlush(func() { n.runQuery("trend", "").wantJSON("rows.0.people", "1", "rows.0.sessions", "1") })

		// The event "Other" keeps the first session alive, even though the trend counts only page views.
		n.send(n.event("Other", "/d", "2026-02-01T00:40:00Z"), n.event("/", "/d", "2026-02-01T01:10:00Z"), n.event("/", "/d", "2026-02-01T01:40:00.001Z"))
		n.runQuery("trend", `"event":"page"`).wantJSON("rows.0.sessions", "2")
		n.call("GET", "/people/d", "").wantJSON("events.#.session", "[1,1,1,1,2]")

		token := n.call("GET", "/people/d?page_size=3", "").get("next_page_token")
		n.send(n.event("/", "/d", "2026-01-31T23:45:00Z"))
		n.call("GET", "/people/d?page_token="+token, "").wantJSON("events.#.session", "[1,2]", "next_page_token", "")
	})
}

func TestTrendIntervalsFollowTimeZoneAndDST(t *testing.T) {
	withNode(t, func(n *node) {
		for _, timestamp := range []string{"2026-09-06T12:00:00Z", "2026-10-24T22:00:00Z", "2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-25T22:59:59Z"} {
			n.send(n.event("A", "ann", timestamp))
		}

		const october = `"from":"2026-10-24T22:00:00Z","to":"2026-10-25T22:59:59Z",`
		n.runQuery("trend", `"interval":"day","zone":"Europe/Berlin"`).wantJSON("rows.#.time", `["2026-09-05T22:00:00Z","2026-10-24T22:00:00Z"]`, "rows.#.events", "[1,4]")
		n.runQuery("trend", october+`"interval":"hour","zone":"Europe/Berlin"`).wantJSON("rows.#.events", "[1,1,1]")
		n.runQuery("trend", october+`"interval":"hour","zone":"Asia/Kolkata"`).wantJSON("rows.0.time", "2026-10-24T21:30:00Z")
		n.runQuery("trend", `"interval":"day","zone":"America/Santiago"`).wantJSON("rows.0.time", "2026-09-06T04:00:00Z") // that day has no midnight
	})
}

func TestFiltersGroupsAndSums(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(
			n.event("Paid", "ann", ago(3*time.Second), `"total":9.5`, `"plan":"pro"`, `"cart":{"size":2}`, `"id":9007199254740993`),
			n.event("Paid", "bob", ago(2*time.Second), `"total":"10"`, `"plan":"free"`, `"id":9007199254740992`),
			n.event("Paid", "bob", ago(time.Second), `"total":100`, `"plan":null`, `"gift":true`),
		)

		n.beforeAndAfterFlush(func() {
			for filter, want := range map[string]string{
				`"properties.total","op":"gt","value":9.5`: "2", `"properties.total","op":"lt","value":"10"`: "1", `"properties.total","value":100.0`: "1",
				`"properties.plan","op":"ne","value":"pro"`: "2", `"properties.plan","value":null`: "1", `"properties.plan","op":"gt","value":"g"`: "1",
				`"properties.gift","value":true`: "1", `"properties.cart.size","value":2`: "1", `"properties.id","value":"9007199254740993"`: "1",
				`"user_id","op":"prefix","value":"b"`: "2", `"time","op":"lt","value":"2027-01-01T11:59:58Z"`: "1",
			} {
				n.runQuery("trend", `"filters":[{"field":`+filter+`}]`).wantJSON("rows.0.events", want)
			}

			n.runQuery("trend", `"group_by":"properties.plan","sum":"total"`).wantJSON("rows.#.group", `["","free","pro"]`, "rows.#.sum", "[100,10,9.5]")
			n.runQuery("schema", "").wantJSON(`rows.#(property=="total").types`, `["number","string"]`, `rows.#(property=="cart").last_seen`, "2027-01-01T11:59:57Z")
		})
	})
}

func TestInvalidActivityQueriesAreRejected(t *testing.T) {
	withNode(t, func(n *node) {
		for _, c := range [][3]string{
			{"retention", "", "use trend"}, {"trend", `"steps":[{}]`, "steps has no effect"}, {"trend", `"group_by":"plan"`, "properties.NAME"},
			{"trend", `"zone":"Local"`, "Europe/Berlin"}, {"trend", `"interval":"week"`, "use minute"}, {"funnel", "", "1 to 16"},
			{"trend", `"filters":[{"field":"path"}]`, "needs a value"}, {"trend", `"filters":[{"field":"time","value":"now"}]`, "with a time"},
			{"trend", `"from":"2027-01-01T00:00:00Z","to":"2027-01-01T00:00:00Z"`, "before to"}, {"experiment", `"experiment_id":"x"`, "control and goal"},
		} {
			n.runQuery(c[0], c[1]).wantBody(http.StatusBadRequest, c[2])
		}

		n.send(slices.Repeat([]string{`{"type":"page","userId":"ann"}`}, 20_001)...)
		n.runQuery("trend", `"group_by":"message_id"`).wantBody(http.StatusBadRequest, "activity export")
	})
}

func TestPathsBeginAtFirstStartEventOfEachSession(t *testing.T) {
	withNode(t, func(n *node) {
		walk := func(who string, minutesAgo time.Duration, names ...string) {
			for i, name := range names {
				n.send(n.event(name, who, ago(minutesAgo*time.Minute-time.Duration(i)*time.Second)))
			}
		}

		walk("ann", 200, "/", "/pricing", "identify", "Signed Up", "/app")
		walk("ann", 100, "/pricing", "Signed Up", "/app")
		walk("bob", 200, "/pricing", "Signed Up", "/app", "/pricing")
		walk("cat", 200, "/pricing")
		walk("cat", 100, "Signed Up")

		n.beforeAndAfterFlush(func() {
			n.runQuery("paths", `"start":{"filters":[{"field":"path","value":"/pricing"}]},"depth":2`).
				wantJSON("rows.#.path", `[["/pricing","Signed Up","/app"],["/pricing"]]`, "rows.#.people", "[2,1]")
		})
	})
}

func TestExperimentCountsGoalsAfterPersonsFirstView(t *testing.T) {
	withNode(t, func(n *node) {
		view := func(who, variant string, minutesAgo time.Duration) string {
			return n.event("Experiment Viewed", who, ago(minutesAgo*time.Minute), `"experiment_id":"x"`, fmt.Sprintf(`"variation_name":%q`, variant))
		}

		var events []string
		for i := range 200 {
			who := fmt.Sprint("u", i)
			variant := []string{"old", "new"}[i%2]
			converted := []int{20, 40}[i%2]
			events = append(events, n.event("Paid", who, ago(time.Hour)), view(who, variant, 30))
			if i/2 < converted {
				events = append(events, n.event("Paid", who, ago(time.Minute)))
			}
		}

		n.send(append(events, view("u0", "new", 20))...)
		const fields = `"experiment_id":"x","control":"old","goal":{"event":"Paid"}`

		resp := n.runQuery("experiment", fields).wantJSON("variants.#.people", "[100,100]", "variants.#.rate", "[0.4,0.2]", "variants.#.verdict", `["higher",""]`, "crossovers", "1")
		if p := resp.get("variants.0.p_value"); !strings.HasPrefix(p, "0.002028") {
			t.Errorf("got the p-value %s, want 0.002028", p)
		}

		n.runQuery("experiment", fields+`,"weights":{"old":9,"new":1}`).wantJSON("variants.0.verdict", "sample_ratio_mismatch")
	})
}

func TestSplitsBetweenFlushAndQueryChangeNoResult(t *testing.T) {
	inBothStores(t, func(n *node) {
		for round := range 3 {
			for i := range 20 {
				n.send(n.event("/", fmt.Sprint("/d", i), ago(0)), n.event("identify", fmt.Sprint("u", i/2, "/d", i), ago(0)))
			}
			n.SplitAll()
			n.beforeAndAfterFlush(func() { n.expectTotals(40*(round+1), 10) })
			n.PublishTopology()
		}
	})
}
