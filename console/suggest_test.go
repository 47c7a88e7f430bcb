package console_test

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
)

func TestSuggestPagesExplainResultsAndApplyRules(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for _, path := range []string{"suggest-try", "suggest-top", "suggest-rules"} {
			c.get(path).status(200).has("no indexes yet")
		}
		api := pb.NewSuggestClient(c.conn)
		must(api.PutIndex(t.Context(), &pb.SuggestIndex{Index: "shop", Profiles: []*pb.SuggestProfile{{Name: "usual"}, {Name: "calm"}}}))
		must(api.PutPhrases(t.Context(), &pb.SuggestPhrases{Index: "shop", Phrases: []*pb.SuggestPhrase{{Text: "MacBook"}, {Text: "mac " + imageTag}}}))
		must(api.Report(t.Context(), &pb.SuggestEvents{Index: "shop", Events: []*pb.SuggestEvent{{Type: pb.Clicked, Text: "macbook", User: "ann"}}}))

		c.get("suggest-try?q=macbok").has("MacBook", "typos ÷64")
		c.get("suggest-try?q=mac").has("&lt;img").lacks(imageTag)
		c.get("suggest-try?q=mac&input=smoke").status(200).has("use text or voice")
		c.get("search?q=shop").has("suggest-try?index=shop")
		c.get("suggest-top").has("2 phrases", "1 searches", "calm", "MacBook")
		c.get("suggest-rules").submit("suggest-rule-put", "name", "rude", "kind", "ban", "text", "macbook, other").has("Saved the rule rude", "macbook, other")
		c.get("suggest-try?q=macbok").lacks("MacBook")
		c.get("suggest-traffic").status(200).has("Queries per second")
		c.as("read:suggest:shop").get("suggest-rules").has("rude").lacks("Delete")
		c.as("read:suggest:other").get("suggest-try?index=shop").status(403)
	})
}
