package clients

import (
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// firstEventTime is two days before a daylight saving time change in Berlin.
var firstEventTime = time.Date(2025, 10, 24, 0, 0, 0, 0, time.UTC)

func oneOf[T any](rng *rand.Rand, choices ...T) T { return choices[rng.IntN(len(choices))] }

// randomEvents returns visits from 150 devices, some with a login. Timestamps are whole minutes, so that many are equal or
// exactly one session timeout apart.
func randomEvents(rng *rand.Rand) (lines []string) {
	for range 900 {
		device := fmt.Sprint("d", rng.IntN(150))
		user := ""

		agent := oneOf(rng, "", "", "Mozilla/5.0 (X11; Linux x86_64; rv:130.0) Gecko/20100101 Firefox/130.0", "Googlebot/2.1")
		at := firstEventTime.Add(time.Duration(rng.IntN(4*24*60)) * time.Minute)
		for range 1 + rng.IntN(12) {
			at = at.Add(time.Duration(oneOf(rng, 0, 1, 2, 5, 29, 30, 31)) * time.Minute)
			kind := oneOf(rng, "page", "page", "track", "track", "track")
			if rng.IntN(40) == 0 {
				kind, user = "identify", fmt.Sprint("u", rng.IntN(40))
			}

			lines = append(lines, fmt.Sprintf(`{"type":%q,"event":%q,"messageId":"m%d","anonymousId":%q,"userId":%q,"timestamp":%q,"context":{"userAgent":%q},`+
				`"properties":{"path":%q,"n":%d%s}}`, kind, oneOf(rng, "A", "B", "C"), len(lines), device, user, at.Format(time.RFC3339), agent,
				oneOf(rng, "/", "/a", "/a/b", "/c"), rng.IntN(10), oneOf(rng, "", `,"plan":"pro"`, `,"plan":"free"`)))
		}
	}

	return lines
}

// queryCase is one query, expressed both for Holdfast and for DuckDB.
type queryCase struct {
	*activity.Query
	sql string
}

// randomFilters returns up to two random filters and the equivalent SQL condition.
func randomFilters(rng *rand.Rand) (filters []activity.Filter, sql string) {
	sql = "true"
	for range rng.IntN(3) {
		f := oneOf(rng,
			[4]string{"path", "prefix", "/a", "starts_with(path, '/a')"}, [4]string{"browser", "ne", "Firefox", "browser != 'Firefox'"},
			[4]string{"properties.n", "gt", "2", "(properties->>'n')::INT > 2"}, [4]string{"properties.n", "lt", "8", "(properties->>'n')::INT < 8"},
			[4]string{"properties.plan", "ne", "free", "(properties->>'plan') IS DISTINCT FROM 'free'"}, [4]string{"user_id", "eq", "", "user_id IS NULL"})
		filters = append(filters, activity.Filter{Field: f[0], Op: activity.Op(f[1]), Value: f[2]})
		sql = sql + " AND " + f[3]
	}
	return filters, sql
}

func randomQueryCase(rng *rand.Rand) queryCase {
	from := firstEventTime.Add(time.Duration(rng.IntN(48*60)) * time.Minute)
	to := from.Add(time.Duration(60+rng.IntN(72*60)) * time.Minute)
	q := &activity.Query{From: from, To: to, IncludeBots: rng.IntN(2) == 0}
	var where string
	q.Filters, where = randomFilters(rng)

	events := fmt.Sprintf(`WITH ranged AS (
		SELECT e.*, epoch_ms(e.time) AS ms, coalesce(e.user_id, i.user_id, e.anonymous_id) AS person, coalesce(e.anonymous_id, e.user_id) AS sender
		FROM 'events-*.parquet' e LEFT JOIN 'identities.parquet' i USING (anonymous_id)
		WHERE epoch_ms(e.time) >= %d AND epoch_ms(e.time) < %d AND (%v OR NOT bot))`, from.UnixMilli(), to.UnixMilli(), q.IncludeBots)

	if rng.IntN(2) == 0 {
		return queryCase{q, events + randomTrend(rng, q, where)}
	}
	return queryCase{q, events + randomFunnel(rng, q, where)}
}

func randomTrend(rng *rand.Rand, q *activity.Query, where string) (sql string) {
	group := oneOf(rng, [2]string{"", "''"}, [2]string{"event", "event"}, [2]string{"properties.plan", "coalesce(properties->>'plan', '')"})
	q.Kind, q.Event, q.Sum, q.GroupBy = activity.Trend, oneOf(rng, "", "A", "page"), "n", group[0]

	q.Interval, q.Zone = oneOf(rng, activity.AllTime, activity.Hour, activity.Day), oneOf(rng, "UTC", "Europe/Berlin", "America/New_York")
	start := map[activity.Interval]string{
		"all": fmt.Sprint(q.From.Unix()), "hour": "ms // 3600000 * 3600",
		"day": fmt.Sprintf("epoch_ms(timezone('%s', date_trunc('day', timezone('%[1]s', time)))) // 1000", q.Zone),
	}[q.Interval]

	return fmt.Sprintf(`, paused AS (SELECT *, coalesce(ms - lag(ms) OVER (PARTITION BY sender ORDER BY ms) > 1800000, true) AS begins FROM ranged),
		numbered AS (SELECT *, sum(begins::INT) OVER (PARTITION BY sender ORDER BY ms) AS session FROM paused)
		SELECT concat_ws(' ', start, name, count(*), count(DISTINCT person), count(DISTINCT (sender, session)), coalesce(sum((properties->>'n')::INT), 0))
		FROM (SELECT *, %s AS start, %s AS name FROM numbered WHERE %s AND '%s' IN ('', event)) GROUP BY start, name ORDER BY start, name`,
		start, group[1], where, q.Event)
}

// randomFunnel makes q a random three-step funnel. The equivalent SQL finds matches by brute force, joining all candidate events.
func randomFunnel(rng *rand.Rand, q *activity.Query, where string) (sql string) {
	q.Kind, q.Window = activity.Funnel, oneOf(rng, time.Minute, 30*time.Minute, 24*time.Hour)
	for i := range 3 {
		filters, condition := randomFilters(rng)
		q.Steps = append(q.Steps, activity.Step{Event: oneOf(rng, "A", "B", "page"), Filters: filters})
		sql += fmt.Sprintf(", step%d AS (SELECT person, ms, message_id AS id FROM ranged WHERE %s AND %s AND event = '%s')", i, where, condition, q.Steps[i].Event)
	}

	return sql + fmt.Sprintf(` SELECT [count(DISTINCT a.person), count(DISTINCT b.person), count(DISTINCT c.person)]::TEXT FROM step0 a
		LEFT JOIN step1 b ON b.person = a.person AND b.ms BETWEEN a.ms AND a.ms + %d AND b.id != a.id
		LEFT JOIN step2 c ON c.person = b.person AND c.ms BETWEEN b.ms AND a.ms + %[1]d AND c.id != a.id AND c.id != b.id`, q.Window.Milliseconds())
}

// runQueries runs the queries in Holdfast, and formats each result as DuckDB would print it.
func runQueries(t *testing.T, api *activity.Project, cases []queryCase) (texts []string) {
	for _, q := range cases {
		result, err := api.Query(t.Context(), *q.Query)
		must(t, err)

		var text strings.Builder
		for _, row := range result.Trend {
			fmt.Fprintln(&text, row.Time.Unix(), row.Group, row.Events, row.People, row.Sessions, row.Sum)
		}

		for _, row := range result.Funnel {
			fmt.Fprintf(&text, "[%d, %d, %d]\n", row.People[0], row.People[1], row.People[2])
		}
		texts = append(texts, text.String())
	}
	return texts
}

func duckDB(t *testing.T, dir, sql string) string {
	testenv.RequireBinary(t, "duckdb")
	cmd := exec.CommandContext(t.Context(), "duckdb", "-list", "-noheader", "-bail")
	cmd.Dir, cmd.Stdin = dir, strings.NewReader(sql)
	out, err := cmd.CombinedOutput()
	if err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	return string(out)
}

// The queries first run while user erasures are pending and some events, including duplicates, have not been flushed to Parquet.
// They run again after a shard split and after a restore from a backup.
func TestRandomQueriesMatchDuckDBOnExport(t *testing.T) {
	inBothStores(t, func(t *testing.T, flags []string) {
		rng := rand.New(rand.NewPCG(uint64(len(flags)), 1))
		dir := t.TempDir()
		n := startSingleNode(t, append(flags, "--shards", "3")...)
		api, _ := activityOf(t, n)

		lines := randomEvents(rng)
		rng.Shuffle(len(lines), func(i, j int) { lines[i], lines[j] = lines[j], lines[i] })
		_, err := api.Import(t.Context(), activity.FormatSegment, lines[:len(lines)/2], nil)
		must(t, err)
		run(t, dir, build(t), "activity", "export", "shop", "events", "--addr", n.GRPC)

		must(t, api.EraseUser(t.Context(), "u1", nil))
		must(t, api.EraseUser(t.Context(), "u2", &activity.EraseUserOptions{Anonymize: true}))
		_, err = api.Import(t.Context(), activity.FormatSegment, lines[len(lines)/3:], nil)
		must(t, err)

		cases := make([]queryCase, 150)
		script := ""
		for i := range cases {
			cases[i] = randomQueryCase(rng)
			script += cases[i].sql + "; SELECT 'end';\n"
		}
		got := runQueries(t, api, cases)

		run(t, dir, build(t), "activity", "export", "shop", "events", "--addr", n.GRPC)
		for i, want := range strings.Split(duckDB(t, dir+"/events", script), "end\n")[:len(cases)] {
			if got[i] != want {
				t.Fatalf("{%v}\ngot:\n%s\nDuckDB has:\n%s", cases[i].Query, got[i], want)
			}
		}

		if distinct := len(slices.Compact(slices.Sorted(slices.Values(got)))); distinct < len(cases)/2 {
			t.Errorf("got only %d distinct results, want enough to make the comparison meaningful", distinct)
		}

		page, err := os.ReadFile("../../../docs/types/activity.md")
		must(t, err)
		if examples := regexp.MustCompile("(?s)```sql(.*?)```").FindSubmatch(page); !strings.Contains(duckDB(t, dir, string(examples[1])), "anonymized-") {
			t.Error("output of the SQL examples in the docs lacks the anonymized user")
		}

		run(t, dir, build(t), "cluster", "split", "1", "--addr", n.GRPC)
		if !slices.Equal(runQueries(t, api, cases), got) {
			t.Error("query results changed after a split")
		}

		run(t, dir, build(t), "backup", "create", "backups", "--addr", n.GRPC)
		restored := startSingleNode(t, append(flags, "--shards", "1")...)
		run(t, dir, build(t), "backup", "restore", "backups", "--addr", restored.GRPC)
		if api, _ = activityOf(t, restored); !slices.Equal(runQueries(t, api, cases), got) {
			t.Error("query results changed after a restore into fewer shards")
		}
	})
}
