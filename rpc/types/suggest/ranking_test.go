package suggest

import (
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestSpellingsOfOnePhraseAreOneSuggestion(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"min_users":1}`).wantStatus(http.StatusOK)
		n.report("searched", "New York", "ann")
		n.report("searched", "new  york", "")
		n.expect("new", "New York")
		n.call("GET", "/stats?text=NEW+YORK", "").wantJSON("searched", "2")
		n.call("GET", "/stats", "").wantJSON("top", `[{"text":"New York","searched":2}]`, "phrases", "1")
	})
}

func TestPhraseIsPublishedAfterTwentyUsersWithinThirtyDays(t *testing.T) {
	withNode(t, func(n *node) {
		n.report("searched", "moon boots", slices.Repeat([]string{"ann"}, 100)...)
		n.expect("moon", "moon boots", "&user=ann").wantJSON("suggestions.0.kind", "recent")
		n.advance(20 * oneDay)
		n.report("searched", "moon boots", userRange(0, 18)...)
		n.report("shown", "moon boots", userRange(100, 200)...)
		n.advance(11 * oneDay)
		n.report("searched", "moon boots", userRange(0, 19)...)
		n.expect("moon", "", "&user=bob")
		n.expect("", "")
		n.call("GET", "/stats", "").wantJSON("top", "[]")
		n.report("clicked", "Moon Boots", "user19")
		n.expect("moon", "Moon Boots", "&user=bob")
	})
}

func TestUnpublishedOrPrivatePhraseTextIsNotStored(t *testing.T) {
	withNode(t, func(n *node) {
		for _, text := range []string{"ann@example.com", "4111 1111 1111 1111"} {
			n.report("searched", text, userRange(0, 30)...)
			n.expect(text[:3], "")
		}

		n.report("searched", "rare illness", userRange(0, 19)...)
		for _, user := range userRange(0, 30) {
			n.call("DELETE", "/users/"+user, "").wantStatus(http.StatusOK)
		}

		for _, word := range []string{"example", "4111", "illness", "user1"} {
			if strings.Contains(strings.Join(n.rows(), ""), word) {
				t.Errorf("a stored row contains the private text %q", word)
			}
		}
	})
}

func TestSearchesLoseHalfTheirWeightInThirtyDays(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("old*1000")
		n.advance(60 * oneDay)
		n.add("olive*260", "oleander*240")
		n.expect("ol", "olive|old|oleander")
		n.report("searched", "oleander", userRange(0, 15)...)
		n.expect("ol", "olive|oleander|old")
	})
}

func TestSearchSpikeTrendsUntilItDecays(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("sunscreen*500", "sunflower*200", "sunday*100000")
		n.report("searched", "sunday", userRange(0, 100)...)
		n.report("searched", "sunflower", userRange(0, 18)...)
		n.expect("", "")
		n.report("searched", "sunflower", userRange(0, 2)...)
		n.expect("", "sunflower")
		n.expect("sun", "sunday|sunflower|sunscreen").wantJSON("suggestions.#.kind", `["popular","trending","popular"]`)
		n.call("PUT", "/settings", `{"profiles":[{"name":"calm","trending":0}]}`).wantStatus(http.StatusOK)
		n.expect("sun", "sunday|sunscreen|sunflower").wantJSON("profile", "calm")
		n.call("PUT", "/settings", `{"profiles":[]}`).wantStatus(http.StatusOK)
		n.advance(6 * time.Hour)
		n.expect("sun", "sunday|sunscreen|sunflower")
	})
}

func TestRecentSearchesAndCategoriesPersonalizeRanking(t *testing.T) {
	withNode(t, func(n *node) {
		n.post("/phrases", object{"phrases": []object{{"text": "java island", "weight": 30}, {"text": "java book", "weight": 10, "category": "books"}}})
		n.call("PUT", "/users/ann", `{"categories":["books"]}`).wantStatus(http.StatusOK)
		n.expect("java", "java book", "&user=ann&limit=1")
		n.expect("java", "java island|java book", "&user=bob")

		for _, text := range []string{"javelin", "java beans", "Javelin"} {
			n.report("searched", text, "bob")
		}

		n.expect("jav", "Javelin|java beans|java island|java book", "&user=bob")
		n.expect("", "Javelin|java beans", "&user=bob")
		n.expect("javlin", "Javelin", "&user=bob")

		for i := range 60 {
			n.report("searched", fmt.Sprint("item ", i), "bob")
		}

		n.call("GET", "/users/bob", "").wantJSON("recent.#", "50", "recent.0", "item 59")
		n.call("DELETE", "/users/bob", "").wantStatus(http.StatusOK)
		n.expect("item", "", "&user=bob")
	})
}

func TestBanHidesWholeWordsEverywhereAtOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("Essex", "Sussex", "sex shop", "sextant")
		n.report("searched", "sex shop", userRange(0, 30)...)
		n.report("searched", "free sex", "ann")
		n.putRule("pin", `{"action":"pin","prefix":"s","text":"sex toys"}`)
		n.expect("s", "sex toys|sex shop|Sussex|sextant")
		n.putRule("ban", `{"action":"ban","words":["SEX"]}`)
		n.expect("s", "Sussex|sextant", "&user=ann")
		n.expect("ess", "Essex")
		n.expect("", "", "&user=ann")
		n.call("GET", "/users/ann", "").wantJSON("recent", "[]")
		n.call("GET", "/stats", "").wantJSON("top", "[]")
		n.putRule("pin", `{"action":"pin","prefix":"s","text":"sex toys"}`).wantBody(http.StatusOK, "no effect")
		n.call("DELETE", "/rules/ban", "").wantStatus(http.StatusOK)
		n.expect("sex s", "sex shop")
	})
}

func TestPinsAndBoostsApplyWithinTheirTimes(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("ipad*100", "iphone*10", "ipod*1")
		from := time.Now().Add(time.Hour).Format(time.RFC3339)
		until := time.Now().Add(2 * time.Hour).Format(time.RFC3339)
		n.putRule("sale", fmt.Sprintf(`{"action":"pin","prefix":"ip","text":"iPhone 17","from":%q,"until":%q}`, from, until))
		n.putRule("up", `{"action":"boost","text":"iPod","factor":1000}`)
		n.expect("ip", "ipod", "&limit=1")
		n.putRule("up", `{"action":"boost","text":"ipad","factor":0.001}`)
		n.expect("ip", "iphone", "&limit=1")
		n.advance(time.Hour)
		n.expect("ip", "iPhone 17|iphone|ipod|ipad").wantJSON("suggestions.0.kind", "pinned")
		n.expect("iph", "iPhone 17|iphone")
		n.expect("ipo", "ipod")
		n.expect("i", "iphone|ipod|ipad")
		n.advance(time.Hour)
		n.expect("iph", "iphone")

		for _, body := range []string{`{"action":"ban"}`, `{"action":"ban","words":["a"],"factor":2}`, `{"action":"boost","text":"a"}`, `{"action":"pin","prefix":"a"}`} {
			n.call("PUT", "/rules/bad", body).wantStatus(http.StatusBadRequest)
		}
	})
}

func TestStatisticsCountEachReportOnceAndEachUserOnce(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"profiles":[{"name":"a"},{"name":"b","personal":0}]}`).wantStatus(http.StatusOK)
		n.add("lamp")
		n.report("shown", "lamp", userRange(0, 200)...)

		inB := slices.DeleteFunc(userRange(0, 200), func(user string) bool { return n.runQuery("", "&user="+user).get("profile") != "b" })
		n.report("clicked", "lamp", slices.Concat(inB[:25], inB[:25])...)

		for range 2 {
			n.call("POST", "/events", fmt.Sprintf(`{"events":[{"type":"converted","text":"lamp","user":%q}]}`, inB[0]), "Idempotency-Key", "k").wantStatus(http.StatusOK)
		}

		n.call("GET", "/stats?text=lamp", "").wantJSON("searched", "50", "click_rate", "0.25", "conversion_rate", "0.02", "positions", "[0,50,0,0,0,0,0,0,0,0]")
		all := n.call("GET", "/stats", "").wantJSON("profiles.#.users", fmt.Sprintf("[%d,%d]", 200-len(inB), len(inB)), "profiles.#.clicked", "[0,25]", "profiles.#.converted", "[0,1]")
		if p := gjson.Parse(all.get("profiles.1.p_value")).Float(); p > 0.001 {
			t.Errorf("got the p-value %v, want a small one", p)
		}

		n.advance(2 * oneDay)
		n.call("PUT", "/settings", `{"profiles":[{"name":"a"},{"name":"c"}]}`).wantStatus(http.StatusOK)
		n.report("searched", "lamp", inB[0])
		n.call("GET", "/stats?days=2", "").wantJSON("searched", "1", "shown", "0", "profiles.#.clicked", "[0,0]")
		n.call("GET", "/stats?days=3", "").wantJSON("searched", "51", "shown", "200")
	})
}

func TestUnauthorizedClientsGetOnlyPublicUnpersonalizedSuggestions(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("lamp")
		n.report("searched", "lava", "ann")

		for _, outsider := range []*access.Principal{{Name: access.AnonymousName}, servetest.Principal(t, "other", "admin:suggest:other")} {
			denied := map[bool]int{false: http.StatusUnauthorized, true: http.StatusForbidden}[outsider.HasCredential()]
			for _, isPublic := range []bool{true, false} {
				n.principal = nil
				n.call("PUT", "/settings", fmt.Sprintf(`{"public":%v}`, isPublic)).wantStatus(http.StatusOK)
				if n.principal = outsider; isPublic {
					n.expect("la", "lamp")
				} else {
					n.runQuery("la").wantStatus(denied)
				}

				n.runQuery("la", "&user=ann").wantStatus(denied)
				n.runQuery("la", "&explain=true").wantStatus(denied)
				n.call("GET", "/stats", "").wantStatus(denied)
				n.call("POST", "/events", `{"events":[{"type":"searched","text":"a"}]}`).wantStatus(denied)
			}
		}
	})
}

func TestCrossOriginRequestRequiresPublicIndexOrTicket(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("lamp")
		fromPage := func(method, path, body string) response {
			return n.call(method, path, body, "Origin", "https://shop.example")
		}
		fromPage("GET", "?q=la", "").wantStatus(http.StatusUnauthorized)

		const searched = `{"events":[{"type":"searched","text":"lava"}]}`
		report := func(ticket, body string) response {
			return n.call("POST", "/events", body, "Origin", "https://shop.example", "Authorization", "Bearer "+ticket)
		}
		full := n.call("POST", "/users/ann/ticket", "{}").get("ticket")
		readOnly := n.call("POST", "/users/ann/ticket", `{"read_only":true}`).get("ticket")
		report(readOnly, searched).wantStatus(http.StatusForbidden)
		fromPage("POST", "/events?ticket="+full, searched).wantStatus(http.StatusForbidden)
		report(full, searched).wantStatus(http.StatusOK)

		ticket := "?ticket=" + full
		fromPage("GET", "?q=la&ticket="+readOnly, "").wantJSON("suggestions.#.text", `["lava","lamp"]`)
		fromPage("GET", ticket+"&q=la", "").wantJSON("suggestions.#.text", `["lava","lamp"]`)
		fromPage("GET", ticket+"&q=la&user=bob", "").wantStatus(http.StatusForbidden)
		report(full, `{"events":[{"type":"searched","text":"lava","user":"bob"}]}`).wantStatus(http.StatusForbidden)

		n.index = "other"
		n.call("PUT", "/settings", `{"public":true}`).wantStatus(http.StatusOK)
		if resp := fromPage("GET", "?q=la", "").wantStatus(http.StatusOK); resp.Header().Get("Access-Control-Allow-Origin") != "*" {
			t.Errorf("got the headers %v", resp.Header())
		}
		fromPage("GET", ticket+"&q=la", "").wantStatus(http.StatusForbidden)
		report(full, searched).wantStatus(http.StatusForbidden)

		n.index = "shop"
		n.call("DELETE", "/settings", "").wantStatus(http.StatusOK)
		n.call("PUT", "/settings", "{}").wantStatus(http.StatusOK)
		fromPage("GET", ticket+"&q=la", "").wantStatus(http.StatusUnauthorized)
	})
}

func TestRulesApplyToAliasAndPhoneticMatches(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("colon 0*1000", "colon 1*1000", "colon 2*1000", "color wheel*0.5", "note*9")
		for i, name := range []string{"red", "blue", "green"} {
			n.post("/phrases", object{"phrases": []object{{"text": "colour " + name, "aliases": []string{"color " + name}}, {"text": "knight"}}})
			n.putRule(name, fmt.Sprintf(`{"action":"boost","text":"colour %s","factor":%d}`, name, 10_000-1000*i))
		}

		n.expect("color", "colour red|colour blue|colour green", "&limit=3")
		n.putRule("up", `{"action":"boost","text":"knight","factor":100}`)
		n.expect("nyt", "knight", "&input=voice&limit=1")
		n.putRule("pin", `{"action":"pin","prefix":"color","text":"Colour Green"}`)
		n.expect("color g", "Colour Green", "&limit=1")
	})
}

func TestBannedPhrasesDoNotOccupyTrendingSlots(t *testing.T) {
	withNode(t, func(n *node) {
		for i := range 60 {
			n.report("searched", fmt.Sprint("ab bad ", i), userRange(0, 30)...)
		}

		n.report("searched", "ab good", userRange(0, 21)...)
		n.add("abbey*500")
		n.putRule("ban", `{"action":"ban","words":["bad"]}`)
		n.expect("ab", "ab good", "&limit=1")
	})
}

func TestLearnedPhraseIsStrippedOfBidiControlsAndExcessMarks(t *testing.T) {
	withNode(t, func(n *node) {
		n.report("searched", "live stream", userRange(0, 19)...)
		n.report("searched", "\u202eLIVE\u202c stream"+strings.Repeat("\u0301", 100), "mallory")
		n.expect("live", "LIVE stream"+strings.Repeat("\u0301", 4))
	})
}

func TestTicketEventsAreIdempotentAndLearningRowsAreBounded(t *testing.T) {
	withNode(t, func(n *node) {
		auth := "Bearer " + n.call("POST", "/users/eve/ticket", "{}").get("ticket")
		for range 2 {
			n.call("POST", "/events", `{"events":[{"type":"searched","text":"lava"}]}`, "Authorization", auth, "Idempotency-Key", "k").wantStatus(http.StatusOK)
		}

		n.call("GET", "/stats", "").wantJSON("searched", "1")
		for round := range 30 {
			var junk []object
			for i := range 100 {
				junk = append(junk, object{"type": "searched", "text": fmt.Sprint("junk ", round, "x", i)})
			}
			n.post("/events", object{"events": junk}, "Authorization", auth).wantStatus(http.StatusOK)
		}

		n.call("GET", "/stats", "").wantJSON("learning", "1024")
	})
}

func TestLateRetryDoesNotUndoImportOrDeletion(t *testing.T) {
	withNode(t, func(n *node) {
		send := func(path, body, key string) response {
			n.call("POST", path, body, "Idempotency-Key", key).wantStatus(http.StatusOK)
			n.advance(time.Second)
			return n.runQuery("la", "")
		}

		const phrases, texts = `{"phrases":[{"text":"lamp"}]}`, `{"texts":["lamp"]}`
		send("/phrases", phrases, "import").wantJSON("suggestions.#", "1")
		send("/phrases:delete", texts, "delete").wantJSON("suggestions.#", "0")
		send("/phrases", phrases, "import").wantJSON("suggestions.#", "0")
		send("/phrases", phrases, "import again").wantJSON("suggestions.#", "1")
		send("/phrases:delete", texts, "delete").wantJSON("suggestions.#", "1")
	})
}

func TestLateRetryDoesNotUndoBanOrUnban(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("POST", "/phrases", `{"phrases":[{"text":"lamp"}]}`).wantStatus(http.StatusOK)
		send := func(method, body, key string) response {
			n.call(method, "/rules/dark", body, "Idempotency-Key", key).wantStatus(http.StatusOK)
			n.advance(time.Second)
			return n.runQuery("la", "")
		}

		const ban = `{"action":"ban","words":["lamp"]}`
		send("PUT", ban, "ban").wantJSON("suggestions.#", "0")
		send("DELETE", "", "lift").wantJSON("suggestions.#", "1")
		send("DELETE", "", "lift").wantJSON("suggestions.#", "1")
		send("PUT", ban, "ban").wantJSON("suggestions.#", "1")
		send("PUT", ban, "ban again").wantJSON("suggestions.#", "0")
		send("DELETE", "", "lift").wantJSON("suggestions.#", "0")
		n.call("DELETE", "/rules/other", "").wantStatus(http.StatusNotFound)
	})
}
