package activity

import (
	"bytes"
	"compress/gzip"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestBatchRetriedAfterLostResponseCountsOnce(t *testing.T) {
	withNode(t, func(n *node) {
		var events []string
		for i := range 100 {
			events = append(events, n.event("Viewed", fmt.Sprint("u", i), ago(time.Second)))
		}

		for _, shard := range n.Shards {
			shard.FailNext(servetest.ResponseLost)
		}

		n.post("batch", batchOf(events...)).wantStatus(http.StatusServiceUnavailable, "Retry-After", "1")
		n.advance(time.Second)

		for _, shard := range n.Shards {
			shard.FailNext(servetest.None)
		}

		n.send(events...)
		n.beforeAndAfterFlush(func() { n.expectTotals(100, 100) })
	})
}

func TestNaNAndInfinityDoNotFailABatch(t *testing.T) {
	withNode(t, func(n *node) {
		nonFinite := `{"type":"track","event":"\"NaN","userId":"NaN1","properties":{"a":NaN,"b":[Infinity,-Infinity]}}`
		n.send(n.event("A", "NaN1", ago(0)), nonFinite)
		n.expectTotals(2, 1)
	})
}

func TestTooLongKeyTTLIsNotRetryable(t *testing.T) {
	withNode(t, func(n *node) {
		batch := batchOf(`{"type":"page","userId":"ann"}`)
		n.post("batch", batch, "Idempotency-Key", "k", "Idempotency-TTL", "3600").wantStatus(http.StatusBadRequest)
	})
}

func TestKeyedBatchWithoutIDsOrTimestampsCountsOnce(t *testing.T) {
	for step := 1; step <= 5; step++ {
		withNode(t, func(n *node) {
			const page = `{"type":"page","userId":"ann"}`
			post := func(events ...string) response { return n.post("batch", batchOf(events...), "Idempotency-Key", "k") }

			n.BeforeStep(step, func(shard uint32) { n.Shard(shard).FailNext(servetest.ResponseLost) })
			post(page, page, "0")
			n.BeforeStep(0, nil)
			for _, shard := range n.Shards { // a query does not consume the fault
				shard.FailNext(servetest.None)
			}

			for range 2 {
				n.advance(time.Second)
				post(page, page, "0").wantStatus(http.StatusOK, "Holdfast-Rejected", "1")
			}

			post(page).wantStatus(http.StatusConflict)
			n.beforeAndAfterFlush(func() { n.expectTotals(2, 1) })
		})
	}
}

func TestDuplicatesOfFlushedAndUnflushedEventsAreDropped(t *testing.T) {
	inBothStores(t, func(n *node) {
		a := n.event("A", "ann", ago(0))
		b := n.event("B", "ann", ago(0))
		c := n.event("C", "ann", ago(0))
		n.send(a)
		n.expectExported("m1")
		n.send(a, b, c, c)
		n.expectTotals(3, 1)
		n.expectExported("m1", "m2", "m3")
		n.expectTotals(3, 1)
	})
}

func TestAMessageThatIsRepeatedForDaysCountsOnce(t *testing.T) {
	withNode(t, func(n *node) {
		body := fmt.Sprintf(`{"batch":[%s],"sentAt":%q}`, n.event("A", "ann", ago(0)), ago(0))
		for range 25 * 60 {
			n.post("batch", body).wantStatus(http.StatusOK)
			time.Sleep(time.Minute)
		}

		n.advance(7 * oneDay)
		n.post("batch", body).wantStatus(http.StatusOK)
		n.expectTotals(1, 1)
		n.expectExported("m1")
	})
}

func TestDuplicateIsDroppedAcrossMonthlyFileCutoff(t *testing.T) {
	withNode(t, func(n *node) {
		old := n.event("A", "ann", ago(30*oneDay-time.Minute))
		for range 2 {
			n.send(old)
			n.expectExported("m1")
			n.advance(2 * time.Minute)
		}
	})
}

func TestSameMessageIDFromDifferentUsersIsNotDeduplicated(t *testing.T) {
	withNode(t, func(n *node) {
		for i := range 20 {
			n.send(fmt.Sprintf(`{"type":"page","messageId":"undefined","userId":"u%d","timestamp":%d}`, i, time.Now().UnixMilli()))
			n.beforeAndAfterFlush(func() { n.expectTotals(i+1, i+1) })
		}
	})
}

func TestScreenNamesAndGroupIDsAreKept(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(`{"type":"screen","name":"Cart","category":"Shop","userId":"a","properties":{ "n":1}}`, `{"type":"group","groupId":7,"userId":"b"}`)
		n.call("GET", "/people/a", "").wantJSON("events.0.path", "Cart", "events.0.properties", `{"name":"Cart","category":"Shop","n":1}`)
		n.call("GET", "/people/b", "").wantJSON("events.0.properties", `{"groupId":7}`)
	})
}

func TestGzipBombIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		zeros := gzipped(batchOf(slices.Repeat([]string{"0"}, 100_001)...))
		n.post("batch", zeros).wantStatus(http.StatusRequestEntityTooLarge)
		events := strings.Join(slices.Repeat([]string{`{"type":"page","userId":1}`}, 100_000), ",")
		n.post("batch", gzipped(`{"context":{"page":{"path":"`+strings.Repeat("/", 200_000)+`"}},"batch":[`+events+`]}`)).wantStatus(http.StatusRequestEntityTooLarge)
		n.expectTotals(0, 0)
	})
}

func TestTimestampsAreCorrectedForClockSkewButNotDeliveryDelay(t *testing.T) {
	withNode(t, func(n *node) {
		for i, c := range []struct{ arrival, timestamp, sentAt, want string }{
			{"2027-01-01T12:00:11Z", "2027-01-15T12:00:00Z", "2027-01-15T12:00:10Z", "2027-01-01T12:00:01Z"},
			{"2027-01-01T13:24:58Z", "2027-01-01T13:24:42Z", "2027-01-01T13:24:43Z", "2027-01-01T13:24:42Z"},
			{"2027-01-01T13:24:59Z", "2027-01-01T13:24:50.123456789Z", "2027-01-01T13:24:59Z", "2027-01-01T13:24:50.123Z"},
			{"2027-01-01T13:30:00Z", "1970-01-01T00:00:05Z", "1970-01-01T00:00:10Z", "2027-01-01T13:29:55Z"},
			{"2027-01-01T13:31:00Z", "2027-01-01T15:00:00+02:00", "", "2027-01-01T13:00:00Z"},
			{"2027-01-01T13:32:00Z", "9999-01-01T00:00:00Z", "", "2027-01-01T13:32:00Z"},
			{"2027-01-01T13:33:00Z", "", "2020-01-01T00:00:00Z", "2027-01-01T13:33:00Z"},
			{"2027-01-01T13:34:00Z", "2027-01-01 10:00:00 UTC", "0001-01-01T00:00:00Z", "2027-01-01T10:00:00Z"},
		} {
			time.Sleep(time.Until(mustParseTime(c.arrival)))
			n.post("batch", fmt.Sprintf(`{"batch":[%s],"sentAt":%q}`, n.event("A", fmt.Sprint("u", i), c.timestamp), c.sentAt)).wantStatus(http.StatusOK)
			n.beforeAndAfterFlush(func() { n.call("GET", fmt.Sprint("/people/u", i), "").wantJSON("events.0.time", c.want) })
		}
	})
}

func TestPlaceholderUserIDsAreIgnored(t *testing.T) {
	withNode(t, func(n *node) {
		placeholders := []string{`null`, `"null"`, `"undefined"`, `"anonymous"`, `"guest"`, `0`, `"0"`, `""`, `"[object Object]"`, `{}`}
		var events []string
		for i := range 1000 {
			events = append(events, fmt.Sprintf(`{"type":"identify","anonymousId":"d%d","userId":%s}`, i, placeholders[i%len(placeholders)]))
		}

		n.send(events...)
		n.beforeAndAfterFlush(func() { n.expectTotals(1000, 1000) })
	})
}

func TestBatchRejectsOnlyInvalidEvents(t *testing.T) {
	withNode(t, func(n *node) {
		events := []string{
			`{"type":"track","event":"A\u0000","userId":"ann","properties":{"a":"\u0000"}}`,
			`{"type":"track","event":"A\ud800","userId":"ann","properties":{"a":"\ud800","b":12345678901234567890}}`,
			`{"type":"track","userId":"ann","messageId":"nameless"}`,
			`{"type":"track","event":"A","userId":"ann","messageId":"large","properties":{"secret":"` + strings.Repeat("x", 2<<20) + `"}}`,
			`{"type":"track","event":"A` + "\xff" + `","userId":7}`,
		}
		for range 5 {
			events = append(events, n.event("A", "ann", ago(0)))
		}
		n.post("batch", batchOf(events...)).wantStatus(http.StatusOK, "Holdfast-Rejected", "2").wantJSON("success", "true")
		n.beforeAndAfterFlush(func() { n.expectTotals(8, 2) })
		n.call("GET", "/rejected", "").wantJSON("events.#.message_id", `["large","nameless"]`, "events.0.reason", "it has more than 32 KiB")
		n.call("GET", "/stream", "").wantJSON("events.#(event==\"A\uFFFD\")#.properties.b", "[12345678901234567890]")

		others := []string{
			`7`, `{"type":"jump","userId":"a"}`, `{"type":"page"}`, `{"type":"page","userId":"a","timestamp":"soon"}`,
			`{"type":"page","userId":"a","properties":"text"}`, `{"type":"page","userId":"` + strings.Repeat("a", 257) + `"}`,
			`{"type":"page","userId":"a","properties":{"a":` + strings.Repeat("[", 40) + strings.Repeat("]", 40) + `}}`,
			n.event("Old", "ann", ago(366*oneDay)),
		}
		n.post("batch", batchOf(others...)).wantStatus(http.StatusOK, "Holdfast-Rejected", fmt.Sprint(len(others)))
		n.post("batch", batchOf(slices.Repeat([]string{"{}"}, 1200)...)).wantStatus(http.StatusOK, "Holdfast-Rejected", "1200")
		n.call("GET", "/rejected", "").wantJSON("events.#", "1000")
	})
}

func TestShardWithoutQuorumReturns503AndLosesNothing(t *testing.T) {
	withNode(t, func(n *node) {
		var events []string
		for i := range 40 {
			events = append(events, n.event("A", fmt.Sprint("u", i), ago(0)))
		}

		n.Shards[2].Leaderless.Store(true)
		for began := time.Now(); time.Since(began) < 10*time.Second; {
			n.post("batch", batchOf(events...)).wantStatus(http.StatusServiceUnavailable, "Retry-After", "1")
		}

		n.Shards[2].Leaderless.Store(false)
		n.advance(5 * time.Second)
		n.send(events...)
		n.beforeAndAfterFlush(func() { n.expectTotals(40, 40) })
	})
}

func gzipped(text string) string {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	_, _ = w.Write([]byte(text))
	_ = w.Close()
	return packed.String()
}

func TestOnlyPermanentErrorsReturnNonRetryableStatus(t *testing.T) {
	withNode(t, func(n *node) {
		padded := func(size int) string { return `{"batch":[]` + strings.Repeat(" ", size-12) + "}" }
		n.post("batch", gzipped(batchOf(n.event("A", "ann", ago(0)))), "Content-Type", "application/x-www-form-urlencoded").wantStatus(http.StatusOK)
		n.post("batch", padded(8<<20)).wantStatus(http.StatusOK)
		n.post("batch", padded(8<<20+1)).wantStatus(http.StatusRequestEntityTooLarge)
		n.post("batch", gzipped(padded(8<<20+1))).wantStatus(http.StatusRequestEntityTooLarge)
		for _, body := range []string{"", "{", "[]", `{"batch":{}}`, `{"batch":[]}{}`, gzipped(batchOf())[:15]} {
			n.post("batch", body).wantStatus(http.StatusBadRequest)
		}
		n.post("jump", "{}").wantStatus(http.StatusNotFound)
		n.Shards[1].DiskFull.Store(true)
		n.post("track", n.event("A", "ann", ago(0))).wantStatus(http.StatusServiceUnavailable)
		n.Shards[1].DiskFull.Store(false)

		n.ClearCatalogCaches() // a node with a stale catalog must not reject the key as unknown
		n.do(n.Server.Routes, "POST", "/v1/t", fmt.Sprintf(`{"event":"A","userId":"bob","writeKey":%q}`, n.writeKey)).wantStatus(http.StatusOK, "Access-Control-Allow-Origin", "*")
		n.call("POST", "/query", `{"kind":"trend"}`, "Authorization", "Bearer "+n.writeKey).wantStatus(http.StatusUnauthorized)
		n.call("PUT", "", `{"new_write_key":true}`).wantStatus(http.StatusOK)
		n.post("batch", batchOf()).wantStatus(http.StatusUnauthorized)
		n.expectTotals(2, 2)
	})
}

func TestWriteKeyIsRateLimited(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "", `{"events_per_second":10}`).wantStatus(http.StatusOK)
		n.send(slices.Repeat([]string{n.event("A", "ann", ago(0))}, 50)...)
		n.do(n.Server.HTTP, "PUT", "/api/v1/activity/other", "{}").wantStatus(http.StatusOK)
		n.post("batch", batchOf()).wantStatus(http.StatusTooManyRequests, "Retry-After", "4")
		n.advance(4 * time.Second)
		n.send(n.event("B", "ann", ago(0)))
	})
}

func TestUserAgentIsReadFromBrowserHeaderOrEventContext(t *testing.T) {
	const firefox, crawler = "Mozilla/5.0 (X11; Linux x86_64; rv:130.0) Gecko/20100101 Firefox/130.0", "Mozilla/5.0 (compatible; Googlebot/2.1)"
	withNode(t, func(n *node) {
		n.do(n.Server.Routes, "GET", "/v1/projects/"+n.writeKey+"/settings", "").
			wantJSON(`integrations.Segment\.io.apiKey`, n.writeKey, `integrations.Segment\.io.apiHost`, "example.com/v1")
		n.post("p", `{"userId":"browser","properties":{"url":"https://shop.example/a/b?token=1#c"}}`, "User-Agent", firefox).wantStatus(http.StatusOK)
		n.post("batch", batchOf(`{"type":"page","userId":"server"}`), "User-Agent", crawler).wantStatus(http.StatusOK)
		n.post("page", fmt.Sprintf(`{"userId":"crawler","context":{"userAgent":%q,"ip":"192.0.2.77"}}`, crawler)).wantStatus(http.StatusOK)
		n.post("screen", `{"userId":"app","context":{"userAgent":"okhttp/4","device":{"type":"android"}}}`).wantStatus(http.StatusOK)
		n.call("GET", "/people/browser", "").wantJSON("events.0.browser", "Firefox", "events.0.device", "desktop", "events.0.path", "/a/b")
		n.call("GET", "/people/server", "").wantJSON("events.0.device", "", "events.0.bot", "false")
		n.call("GET", "/people/crawler", "").wantJSON("events.0.bot", "true", "events.0.properties", "{}")
		n.call("GET", "/people/app", "").wantJSON("events.0.device", "mobile", "events.0.event", "screen")
		n.expectTotals(3, 3)
		n.runQuery("trend", `"include_bots":true`).wantJSON("rows.0.events", "4")
	})
}

func TestDroppedPropertiesAreNeverStored(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "", `{"drop_properties":["email"]}`).wantJSON("warnings.#", "1")
		n.call("PUT", "", `{"retention_days":0}`).wantJSON("drop_properties", `["email"]`, "write_key", n.writeKey)

		n.send(
			n.event("A", "ann", ago(2), `"email":"x"`, `"note":"email"`, `"to":[{"e\u006dail":{"a":1},"b":2}]`),
			`{"type":"identify","userId":"ann","context":{"traits":{"email":"x","plan":"pro"}}}`,
		)

		n.call("GET", "/people/ann", "").wantJSON("events.#.properties", `[{"note":"email","to":[{"b":2}]},{"plan":"pro"}]`)
		n.call("PUT", "", `{"drop_properties":[]}`).wantJSON("drop_properties", "[]", "retention_days", "0")
		n.call("PUT", "", `{"partitions":5}`).wantBody(http.StatusConflict, "cannot change")
		n.call("PUT", "", `{"write_key":"mine"}`).wantBody(http.StatusBadRequest, "new_write_key")
	})
}
