package activity

import (
	"crypto/rand"
	"fmt"
	mathrand "math/rand/v2"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"
	"unicode/utf8"

	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestErasedPersonStaysErasedWhenTheirEarlierEventsArrive(t *testing.T) {
	inBothStores(t, func(n *node) {
		first := fmt.Sprintf(`{"batch":[%s],"sentAt":%q}`, n.event("Paid", "ann/laptop", ago(0)), ago(0))
		n.post("batch", first).wantStatus(http.StatusOK)
		n.send(n.event("/", "/laptop", ago(time.Hour)), n.event("identify", "ann/laptop", ago(time.Minute)), n.event("/", "bob/laptop", ago(0)))
		old := n.call("POST", "/export", "{}")
		n.send(n.event("Paid", "ann", ago(0)))
		n.call("DELETE", "/people/ann", "").wantJSON("pending", "1")
		expectOnlyBob := func() {
			n.expectTotals(1, 1)
			n.call("GET", "/people/ann", "").wantJSON("events", "[]", "anonymous_ids", "[]")
			n.call("GET", "/stream", "").wantJSON(`events.#(user_id!="bob")#`, "[]")
		}
		expectOnlyBob()
		// The phone is a new device. Its page views are flushed before an identify event links it to the erased user.
		n.send(n.event("/", "/laptop", ago(oneDay)), n.event("/", "/phone", ago(oneDay)))
		n.exported()
		n.send(n.event("identify", "ann/phone", ago(oneDay)), n.event("Paid", "ann/phone", ago(oneDay)))
		expectOnlyBob()
		n.advance(time.Hour)
		n.post("batch", first).wantStatus(http.StatusOK) // skew correction moves the event an hour later
		expectOnlyBob()
		n.call("GET", "/deletions", "").wantJSON("pending", "0")
		n.expectExported("m4")
		n.fetch(old.get("files.0.url")).wantStatus(http.StatusGone)
		n.fetch(old.get("files.1.url")).wantStatus(http.StatusGone)

		n.advance(oneDay + time.Hour)
		if i := slices.IndexFunc(n.rows(), func(row string) bool { return strings.Contains(row, "phone") }); i >= 0 {
			t.Errorf("got the row %q, want none with an id of the erased person", n.rows()[i])
		}
		n.send(n.event("Paid", "ann", ago(0)))
		n.expectTotals(2, 2)
	})
}

func TestUserWithVeryManyDevicesIsErasedOnAllOfThem(t *testing.T) {
	withNode(t, func(n *node) {
		var events []string
		for i := range 4400 {
			events = append(events, n.event("/", fmt.Sprint("/d", i), ago(0)), n.event("identify", fmt.Sprint("kiosk/d", i), ago(0)))
		}

		n.send(events...)
		n.call("GET", "/people/kiosk", "").wantJSON("events.#", "1000", "anonymous_ids.#", "1000")
		n.call("DELETE", "/people/kiosk", "").wantStatus(http.StatusOK)
		n.expectTotals(0, 0)
	})
}

func TestAnonymizationStripsIDsAndPropertiesButKeepsOnePerson(t *testing.T) {
	withNode(t, func(n *node) {
		events := []string{
			n.event("/", "/laptop", ago(3*time.Second)), n.event("identify", "ann/laptop", ago(2*time.Second)),
			n.event("Paid", "ann/phone", ago(time.Second), `"card":"ann"`), n.event("Paid", "ann", ago(0)),
		}
		n.send(events...)
		n.exported()
		n.call("DELETE", "/people/ann?mode=anonymize", "").wantStatus(http.StatusOK)
		for range 2 { // before and after the rewrite
			time.Sleep(time.Second)
			n.send(append(events, n.event("Probe", "ann", ago(time.Hour)))...)
			n.runQuery("trend", "").wantJSON("rows.0.events", "4", "rows.0.people", "1", "rows.0.sessions", "3")
			n.call("GET", "/people/ann", "").wantJSON("events", "[]")
			n.advance(time.Minute)
		}
		got, _ := n.exported()
		for _, e := range got {
			if !strings.HasPrefix(e.UserID, "anonymized-") || len(e.AnonymousID)%32 != 0 || len(e.MessageID) != 32 || e.Properties != "{}" {
				t.Errorf("got %+v, want random ids and no properties", e)
			}
		}
		if len(got) != len(events) {
			t.Errorf("got %d events in the files, want %d", len(got), len(events))
		}

		n.send(n.event("Paid", "bob", ago(0)))
		n.call("DELETE", "/people/bob", "").wantStatus(http.StatusOK)
		n.call("DELETE", "/people/bob?mode=anonymize", "").wantStatus(http.StatusOK)
		n.expectTotals(4, 1)
	})
}

func TestErasingAnonymizedPersonByEitherIDRemovesThemEverywhere(t *testing.T) {
	for _, byAlias := range []bool{false, true} {
		for _, wait := range []time.Duration{0, time.Minute} {
			withNode(t, func(n *node) {
				n.send(n.event("/", "/d", ago(time.Minute)), n.event("identify", "ann/d", ago(0)), n.event("Paid", "ann", ago(0)))
				n.call("DELETE", "/people/ann?mode=anonymize", "").wantStatus(http.StatusOK)
				n.advance(wait)

				id := "ann"
				if byAlias {
					id = n.runQuery("trend", `"group_by":"user_id"`).get("rows.0.group")
				}

				n.call("DELETE", "/people/"+id, "").wantStatus(http.StatusOK)
				n.expectTotals(0, 0)
				n.call("GET", "/stream", "").wantJSON("events", "[]")
				n.expectExported()
			})
		}
	}
}

func TestForgedIdentifyCannotExtendErasureToOtherUsers(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("Paid", "bob", ago(time.Hour)), n.event("/", "/phone", ago(time.Hour)), n.event("identify", "bob/phone", ago(time.Minute)))
		n.send(n.event("identify", "mal/bob", ago(oneDay)))
		n.call("DELETE", "/people/mal", "").wantStatus(http.StatusOK)
		n.send(n.event("identify", "mal/phone", ago(oneDay)), n.event("identify", "mal/bob", ago(oneDay)))
		n.expectExported("m1", "m2", "m3")

		n.call("DELETE", "/people/phone?kind=anonymous", "").wantStatus(http.StatusOK)
		n.call("GET", "/people/bob", "").wantJSON("events.#.message_id", `["m1","m3"]`, "anonymous_ids", "[]")
	})
}

func TestBackdatedIdentifyCannotMoveDeviceToAnotherUser(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("/", "/phone", ago(time.Hour)), n.event("identify", "ann/phone", ago(time.Minute)))
		n.send(n.event("identify", "mal/phone", ago(oneDay)))
		n.call("GET", "/people/ann", "").wantJSON("events.#.message_id", `["m1","m2"]`, "anonymous_ids", `["phone"]`)
		n.call("GET", "/people/mal", "").wantJSON("events.#.message_id", `["m3"]`, "anonymous_ids", "[]")

		n.call("DELETE", "/people/ann", "").wantStatus(http.StatusOK)
		n.call("GET", "/people/phone?kind=anonymous", "").wantJSON("events", "[]")
	})
}

func TestForgedIdentifyCannotChangeWhatAUserIDMeans(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("Booked", "ann", ago(time.Hour)), n.event("Paid", "eve", ago(time.Hour)))
		n.send(n.event("identify", "ann/eve", ago(time.Minute)), n.event("identify", "ann/new", ago(time.Minute)))
		n.call("GET", "/people/eve", "").wantJSON("id", "eve", "linked_user_id", "", "events.#.event", `["Paid"]`)
		n.call("GET", "/people/new", "").wantJSON("events", "[]")

		for range 2 {
			n.call("DELETE", "/people/eve", "").wantStatus(http.StatusOK)
			n.send(n.event("identify", "ann/eve", ago(0)))
		}
		n.call("GET", "/people/eve", "").wantJSON("events", "[]")
		n.call("GET", "/people/ann", "").wantJSON("events.0.event", "Booked")
	})
}

func TestErasureCoversTheEventsThatAReadOfTheSameKindReturns(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("/", "/phone", ago(time.Hour)), n.event("identify", "ann/phone", ago(time.Minute)))
		n.call("DELETE", "/people/phone", "").wantStatus(http.StatusConflict)
		n.call("DELETE", "/people/phone?kind=device", "").wantStatus(http.StatusBadRequest)

		n.call("GET", "/people/phone?kind=user", "").wantJSON("events", "[]")
		n.call("DELETE", "/people/phone?kind=user", "").wantStatus(http.StatusOK)
		n.call("GET", "/people/ann?kind=anonymous", "").wantJSON("events", "[]", "anonymous_ids", "[]")
		n.call("DELETE", "/people/ann?kind=anonymous", "").wantStatus(http.StatusOK)
		n.call("GET", "/people/ann", "").wantJSON("events.#.message_id", `["m1","m2"]`)

		n.call("GET", "/people/phone?kind=anonymous", "").wantJSON("events.#.message_id", `["m1"]`)
		n.call("DELETE", "/people/phone?kind=anonymous", "").wantStatus(http.StatusOK)
		n.expectExported("m2")
	})
}

func TestRetryFromDeviceWhoseClockIsAheadStaysErased(t *testing.T) {
	withNode(t, func(n *node) {
		body := fmt.Sprintf(`{"batch":[%s],"sentAt":%q}`, n.event("Paid", "ann", ago(-2*time.Minute)), ago(-2*time.Minute))
		n.post("batch", body).wantStatus(http.StatusOK)
		n.call("DELETE", "/people/ann", "").wantStatus(http.StatusOK)

		for range 3 {
			n.advance(3 * time.Minute)
			n.post("batch", body).wantStatus(http.StatusOK)
			n.expectTotals(0, 0)
		}
	})
}

func TestDamagedFileDoesNotBlockOthersAndCanBeDropped(t *testing.T) {
	run(t, true, func(n *node) {
		for hours := range time.Duration(3) {
			n.send(n.event("A", "ann", ago(hours*time.Hour)))
		}

		export := n.call("POST", "/export", "{}")
		_, err := n.objects.DeleteObject("bytes", strings.TrimPrefix(export.get("files.2.bucket_url"), "s3://bytes/"))
		n.must(err)
		n.call("DELETE", "/people/ann", "").wantStatus(http.StatusOK)
		n.call("POST", "/export", "{}").wantBody(http.StatusServiceUnavailable, "logs of the nodes")
		n.call("DELETE", "/files/"+export.get("files.1.name"), "").wantStatus(http.StatusNotFound)
		n.call("DELETE", "/files/"+export.get("files.3.name"), "").wantStatus(http.StatusNotFound)
		n.call("DELETE", "/files/"+export.get("files.2.name"), "").wantJSON("events", "1")
		n.expectExported()
	})
}

func TestLeaderWithStaleSettingsFlushesButExpiresNothing(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "", `{"retention_days":2}`).wantStatus(http.StatusOK)
		n.send(n.event("A", "ann", ago(47*time.Hour)), n.event("A", "ann", ago(0)))
		n.catalogStale.Store(true)
		n.expectExported("m1", "m2")
		n.advance(2 * time.Hour)
		n.call("POST", "/export", "{}").wantBody(http.StatusServiceUnavailable, "not up to date yet")
		n.advance(oneDay)

		n.catalogStale.Store(false)
		n.call("PUT", "", `{"retention_days":30}`).wantStatus(http.StatusOK)
		n.expectExported("m1", "m2")
	})
}

func TestLeaderFlushesEachHourAndMergesAndExpiresEachDay(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "", `{"retention_days":2}`).wantJSON("warnings.#", "1")
		for range 3 {
			n.send(n.event("A", "ann", ago(0)))
			n.advance(time.Hour + time.Minute)
		}

		before := n.call("POST", "/export", "{}").wantJSON("files.#", "4")
		n.advance(oneDay - 3*time.Hour)
		if events, files := n.exported(); len(events) != 3 || files != 1 {
			t.Errorf("got %d events in %d files, want 3 in one", len(events), files)
		}

		n.fetch(before.get("files.1.url")).wantStatus(http.StatusForbidden)
		n.advance(oneDay)
		n.expectTotals(2, 1)
		n.expectExported("m2", "m3")

		n.advance(3 * oneDay)
		if rows := n.rows(); len(rows) != 2 {
			t.Errorf("got the rows %q, want only the partition and the head of its pages", rows)
		}
	})
}

func TestScatteredTimestampsCreateBoundedNumberOfFiles(t *testing.T) {
	withNode(t, func(n *node) {
		var events []string
		for i := range 200 {
			events = append(events, n.event("A", "ann", fmt.Sprint(2100+i, "-01-01T00:00:00Z")), n.event("A", "ann", ago(time.Duration(40*24+i)*time.Hour)))
		}

		n.send(events...)
		if got, files := n.exported(); len(got) != 400 || files != 2 {
			t.Errorf("got %d events in %d files, want 400 in 2", len(got), files)
		}

		events = nil
		for i := range 700 {
			events = append(events, n.event("A", "ann", ago(time.Duration(i)*time.Hour)), n.event("A", "ann", ago(time.Duration(-i*10)*oneDay)))
		}

		n.send(events...)
		if _, files := n.exported(); files > 60 {
			t.Errorf("got %d files for events of 700 hours and 230 months, want at most 60", files)
		}

		n.call("PUT", "", `{"retention_days":1}`).wantStatus(http.StatusOK)
		n.call("GET", "/stream", "").wantJSON(`events.#(time<"2026-12-31")#`, "[]")
	})
}

func TestAFullPartitionIsFlushedAtOnceAndWaitsForAFailingBucket(t *testing.T) {
	run(t, true, func(n *node) {
		n.bucketFails.Store(true)
		for range 12 {
			var events []string
			for range 100 {
				events = append(events, n.event("A", "ann", ago(0), fmt.Sprintf(`"text":%q`, strings.Repeat(rand.Text(), 1100))))
			}
			n.send(events...)
		}

		n.advance(time.Second)
		n.expectTotals(1200, 1)
		n.bucketFails.Store(false)

		n.advance(11 * time.Minute)
		if left := n.call("GET", "/stream", "").get("events.0.message_id"); len(left) != len("m1100") {
			t.Errorf("the stream begins with %s, want an event after the first 32 MiB", left)
		}

		n.expectTotals(1200, 1)
		export := n.call("POST", "/export", "{}").wantJSON("files.#", "3")
		if got := export.get("files.1.bucket_url"); !strings.HasPrefix(got, "s3://bytes/prefix/activity/") {
			t.Errorf("got the bucket_url %q, want one below the prefix", got)
		}
	})
}

func TestExportURLsSupportRangesAndRejectTampering(t *testing.T) {
	withNode(t, func(n *node) {
		n.send(n.event("A", "ann", ago(0)), n.event("A", "ann", ago(oneDay)))
		export := n.call("POST", "/export", fmt.Sprintf(`{"from":%q}`, ago(time.Hour))).wantJSON("files.#.events", "[0,1]", "files.0.name", "identities.parquet")

		link := export.get("files.1.url")
		if got := n.fetch(link, "Range", "bytes=-4").wantStatus(http.StatusPartialContent).Body.String(); got != "PAR1" {
			t.Errorf("got %q as the last four bytes, want PAR1", got)
		}

		n.do(n.Server.Routes, "HEAD", link, "").wantStatus(http.StatusOK, "Content-Length", export.get("files.1.bytes"))
		n.do(n.Server.HTTP, "PUT", "/api/v1/activity/other", "{}").wantStatus(http.StatusOK)
		n.fetch(strings.Replace(link, "/p/", "/other/", 1)).wantStatus(http.StatusForbidden)
		n.fetch(strings.Replace(link, "hft_", "hft_A", 1)).wantStatus(http.StatusForbidden)
	})
}

func TestExportURLsPointToTheOutermostProxy(t *testing.T) {
	withNode(t, func(n *node) {
		export := n.call("POST", "/export", "{}", "X-Forwarded-Proto", "https, http", "X-Forwarded-Host", "data.example, inner:7480")

		const want = "https://data.example/api/v1/activity/p/files/"
		if got := export.get("files.0.url"); !strings.HasPrefix(got, want) {
			t.Errorf("got URL %s, want the prefix %s", got, want)
		}
	})
}

func TestStreamReturnsEventsInOrderUntilCursorExpires(t *testing.T) {
	withNode(t, func(n *node) {
		start := n.call("GET", "/stream", "").wantJSON("events", "[]").get("cursor")
		const count = 90
		for i := range count {
			n.send(n.event("A", fmt.Sprint("u", i), ago(0), fmt.Sprintf(`"text":%q`, strings.Repeat("x", 30_000))))
			time.Sleep(time.Millisecond)
		}
		cursor := start
		next := 1
		for calls := 0; next <= count && calls < count; calls++ {
			resp := n.call("GET", "/stream?cursor="+cursor, "")
			for id := range strings.SplitSeq(strings.Trim(resp.get("events.#.message_id"), "[]"), ",") {
				if id != fmt.Sprintf(`"m%d"`, next) {
					t.Fatalf("got the event %s, want number %d", id, next)
				}
				next++
			}
			cursor = resp.get("cursor")
		}
		late := n.event("Late", "ann", ago(0))
		began := time.Now()
		time.AfterFunc(5*time.Second, func() { n.send(late) })
		cursor = n.call("GET", "/stream?wait_seconds=30&cursor="+cursor, "").wantJSON("events.#.event", `["Late"]`).get("cursor")
		if waited := time.Since(began); waited > 6*time.Second {
			t.Errorf("the call waited for %v, want it to return as soon as the event arrives", waited)
		}
		n.call("GET", "/stream?cursor=now", "").wantJSON("events", "[]")
		n.call("GET", "/stream?cursor=wrong", "").wantStatus(http.StatusBadRequest)

		n.call("POST", "/export", "{}").wantStatus(http.StatusOK)
		n.advance(9 * time.Minute)
		n.call("GET", "/stream?cursor="+start, "").wantJSON("events.0.message_id", "m1")
		n.advance(2 * time.Minute)
		n.call("GET", "/stream?cursor="+start, "").wantBody(http.StatusGone, "too old")
		n.call("GET", "/stream?cursor="+cursor, "").wantJSON("events", "[]")
	})
}

func TestRecreatedProjectInheritsNoData(t *testing.T) {
	withNode(t, func(n *node) {
		n.post("batch", batchOf(n.event("identify", "ann/d", ago(0)), n.event("A", "bob", ago(0)), "{}")).wantStatus(http.StatusOK)
		n.call("DELETE", "/people/bob", "").wantStatus(http.StatusOK)
		link := n.call("POST", "/export", "{}").get("files.1.url")
		cursor := n.call("GET", "/stream", "").get("cursor")
		n.Shards[1].FailNext(servetest.Lost)
		n.call("DELETE", "", "").wantBody(http.StatusServiceUnavailable, "delete it again")
		n.runQuery("trend", "").wantBody(http.StatusNotFound, "delete it again")
		n.call("PUT", "", "{}").wantStatus(http.StatusConflict)
		n.post("batch", batchOf()).wantStatus(http.StatusUnauthorized)
		n.call("DELETE", "", "").wantStatus(http.StatusOK)

		n.call("PUT", "", "{}").wantStatus(http.StatusOK)
		n.expectTotals(0, 0)
		n.fetch(link).wantStatus(http.StatusForbidden)
		n.call("GET", "/stream?cursor="+cursor, "").wantStatus(http.StatusGone)
		for _, days := range []fsm.Time{1, 2, 3} {
			for _, shard := range n.Shards {
				shard.SweepUntil(servetest.Now() + days*fsm.Time(oneDay.Milliseconds()))
			}
		}
		if rows := n.rows(); len(rows) != 0 {
			t.Errorf("got the rows %q, want none", rows)
		}
	})
}

func TestIncompressibleEventsAreSplitAtMaxBlobSize(t *testing.T) {
	testenv.Slow(t)
	withNode(t, func(n *node) {
		// Random code points of all lengths use nearly all byte values, so they hardly compress.
		random := mathrand.New(mathrand.NewPCG(1, 1))
		noise := func() string {
			var text []byte
			for len(text) < 32_000 {
				limits := []int32{0x7f, 0x7ff, 0xd7ff, 0x10ffff}
				if r := random.Int32N(limits[random.IntN(len(limits))]); r >= ' ' && r != '"' && r != '\\' && utf8.ValidRune(r) {
					text = utf8.AppendRune(text, r)
				}
			}
			return `"a":"` + string(text) + `"`
		}

		const batches, eventsEach = 8, 140
		for range batches {
			var events []string
			for range eventsEach {
				events = append(events, n.event("A", "/phone", ago(0), noise()))
			}
			n.send(events...)
		}

		total := 0
		for _, file := range gjson.Parse(n.call("POST", "/export", "{}").wantStatus(http.StatusOK).get("files")).Array() {
			total += int(file.Get("bytes").Int())
			if size := file.Get("bytes").Int(); size > blobs.MaxSize {
				t.Errorf("a file has %d bytes, want at most %d", size, blobs.MaxSize)
			}
		}
		if total <= blobs.MaxSize {
			t.Errorf("the files have %d bytes, which would fit into one blob: send more", total)
		}
		n.expectTotals(batches*eventsEach, 1)
	})
}
