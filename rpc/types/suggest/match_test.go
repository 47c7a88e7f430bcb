package suggest

import (
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestQueryMatchingRules(t *testing.T) {
	for _, c := range []struct{ rule, phrases, queries, want, edits string }{
		{"one letter less", "brinjal|bran", "brain", "bran|brinjal", "[1,1]"},
		{"a word and what it begins", "shortr|shortround|shortround92", "shortr", "shortr|shortround|shortround92", "[0,0,0]"},
		{"later words", "Little Mermaid", "little mer|mermaid", "Little Mermaid", "[0]"},
		{"later words rank lower", "Little Mermaid*7|Mermaid", "merm", "Mermaid|Little Mermaid", "[0,0]"},
		{"digits have no typos", "XYZ-123|XYZ-223", "xyz-123", "XYZ-123", "[0]"},
		{"words beside digits have", "iPhone 15|iPhone 215", "ipohne 15", "iPhone 15", "[1]"},
		{"a transposition", "Floyd", "flyod", "Floyd", "[1]"},
		{"a missing first letter", "updates", "pdates", "updates", "[1]"},
		{"a missing letter", "MacBook|Samsung", "macbok", "MacBook", "[1]"},
		{"a wrong letter", "MacBook|Samsung", "samsing", "Samsung", "[1]"},
		{"two typos from eight letters", "restaurant", "restrant|rastaurent", "restaurant", "[2]"},
		{"none below four", "cart", "cer", "", "[]"},
		{"the Turkish i", "İstanbul", "istanbul|ISTANBUL|İSTANBUL|ıstanbul", "İstanbul", "[0]"},
		{"a part of a syllable", "감자", "감|\u1100\u1161\u11b7|가", "감자", "[0]"},
		{"Korean while it is typed", "사과", "삭|사고", "사과", "[0]"},
		{"a space ends a word", "news*99|new*2|new york", "new ", "new|new york", "[0,0]"},
		{"a space after the last word", "Little Mermaid", "mermaid ", "Little Mermaid", "[0]"},
		{"a letter of Icelandic", "hleðslu", "hleslu", "hleðslu", "[1]"},
		{"accents", "café", "cafe|cafe\u0301", "café", "[0]"},
		{"the middle of Chinese", "您的第一篇文章", "第一篇", "您的第一篇文章", "[0]"},
		{"Japanese has no typos", "無観客有料配信イベント|配信中|有料配達", "有料配信", "無観客有料配信イベント", "[0]"},
		{"after an emoji", "🌱plants|❤ cards", "plants", "🌱plants", "[0]"},
		{"an emoji with a selector", "🌱plants|❤ cards", "❤\ufe0f", "❤ cards", "[0]"},
		{"the non-joiner", "می\u200cخواهم", "می خواهم|می\u200cخواهم", "می\u200cخواهم", "[0]"},
	} {
		t.Run(c.rule, func(t *testing.T) {
			withNode(t, func(n *node) {
				n.add(strings.Split(c.phrases, "|")...)
				for _, language := range []string{"en", "tr"} {
					n.call("PUT", "/settings", fmt.Sprintf(`{"language":%q}`, language)).wantStatus(http.StatusOK)
					for query := range strings.SplitSeq(c.queries, "|") {
						n.expect(query, c.want).wantJSON("suggestions.#.edits", c.edits, "partial", "false")
					}
				}
			})
		})
	}
}

func TestTypoDividesScoreBy64AndExactMatchesAreKept(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("card*1000", "care*65000", "carp*63000")
		n.expect("card", "care|card|carp").wantJSON("suggestions.0.why", "")
		n.runQuery("card", "&explain=true").wantBody(http.StatusOK, "65000 searches, by their age; typos ÷64")

		for letter := 'a'; letter < 'm'; letter++ {
			n.add(fmt.Sprintf("short%c*1e9", letter))
		}

		n.add("shortr", "shortround", "shortround92", "shortrounds92")
		n.runQuery("shortr").wantJSON("suggestions.#.edits", "[1,1,1,1,1,1,1,0,0,0]")
	})
}

func TestUnusualQueriesReturnResultOr400(t *testing.T) {
	withNode(t, func(n *node) {
		thai := strings.Repeat("ภาษา", 50)
		n.add(thai)
		n.expect(thai, thai)
		n.expect(strings.Repeat("a", 256), "")
		n.expect("\x00 \u0301\ufe0f", "")

		for _, text := range []string{strings.Repeat("a", 10_000), "\xff", strings.Repeat("\ufdfa", 200)} {
			n.runQuery(text).wantStatus(http.StatusBadRequest)
		}

		for _, more := range []string{"&limit=51", "&limit=-1", "&input=smoke", "&q=again", "&colour=red", "&user=%00", "&alt=%ff", "&%zz"} {
			n.runQuery("a", more).wantStatus(http.StatusBadRequest)
		}
	})
}

func TestVoiceInputMatchesEnglishPhoneticsAndAlternatives(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("knight", "nation", "Ritter")
		n.expect("nite", "knight", "&input=voice")
		n.expect("nite", "")
		n.call("PUT", "/settings", `{"language":"de"}`).wantStatus(http.StatusOK)
		n.expect("nite", "", "&input=voice")
		n.expect("nite", "Ritter", "&input=voice&alt=zzz&alt=ritt")
	})
}

func TestImportReplacesPhrasesKeepsCountsAndReportsInvalidOnes(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("television", "telephone*3")
		n.report("searched", "television", userRange(0, 5)...)
		phrases := []object{{"text": " "}, {"text": "Television", "category": "screens", "aliases": []string{"TV set"}}, {"text": "b", "weight": -1}, {"text": "TELEVISION", "weight": 0.5}}
		n.post("/phrases", object{"phrases": phrases}).wantJSON("stored", "2", "rejected.#.number", "[1,3]", "warnings.#", "1")
		n.advance(time.Second)
		n.expect("tele", "Television|telephone").wantJSON("suggestions.0.category", "screens")
		n.expect("tv", "Television")
		n.post("/phrases:delete", object{"texts": []string{"television", "unknown"}}).wantStatus(http.StatusOK)
		n.expect("t", "telephone")
	})
}

func TestInvalidEventsAndTextsAreReportedAndOthersTakeEffect(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("lamp", "lava")
		n.call("POST", "/events", `{"events":[{"type":"searched","text":" "},{"type":"searched","text":"lamp"},{"text":"\ud83d"},null]}`).
			wantJSON("rejected.#.number", "[1,3,4]", "warnings.#", "1")
		n.call("GET", "/stats?text=lamp", "").wantJSON("searched", "1")

		n.call("POST", "/phrases:delete", `{"texts":["","lava",7]}`).wantJSON("rejected.#.number", "[1,3]")
		n.expect("la", "lamp")
	})
}

func TestOpenSearchResponseFormat(t *testing.T) {
	withNode(t, func(n *node) {
		n.index = "shop/en"
		n.call("PUT", "/settings", `{"search_url":"https://shop.example/?a&q={searchTerms}"}`).wantStatus(http.StatusOK)
		n.add("MacBook")
		if resp := n.call("GET", "/opensearch?q=Mac", "").wantJSON("@this", `["Mac",["MacBook"]]`); resp.Header().Get("Content-Type") != typeOpenSearch {
			t.Errorf("got headers %v, want the OpenSearch content type", resp.Header())
		}

		n.call("GET", "/opensearch.xml", "").
			wantBody(http.StatusOK, `<Url type="application/x-suggestions+json" template="https://public.example/api/v1/suggest/shop%2Fen/opensearch?q={searchTerms}">`).
			wantBody(http.StatusOK, `<Url type="text/html" template="https://shop.example/?a&amp;q={searchTerms}">`)
	})
}

func TestConcurrentIdenticalSettingsUpdatesSucceed(t *testing.T) {
	withNode(t, func(n *node) {
		var callers sync.WaitGroup
		responses := make([]response, 16)
		for i := range responses {
			callers.Go(func() { responses[i] = n.call("PUT", "/settings", `{"min_users":50}`) })
		}
		callers.Wait()

		for _, resp := range responses {
			resp.wantStatus(http.StatusOK)
		}
	})
}

func TestOmittingMinUsersKeepsIt(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"min_users":50}`).wantStatus(http.StatusOK)
		n.call("PUT", "/settings", `{"max_stale":20}`).wantJSON("min_users", "50")
	})
}
