// Package suggest provides autocomplete that tolerates typos and learns from users' searches.
//
// Phrases are kept in indexes, usually one for each language and market. Create an index with [Service.ConfigureIndex], and then use its
// [Index] handle:
//
//	products := c.Suggest().Index("products")
//	_, err := products.Put(ctx, suggest.Phrase{Text: "MacBook Air", Weight: 900})
//	result, err := products.Complete(ctx, "macbok", nil)
//
// [Index.Report] tells the index what users search for and click, which drives the ranking. [Index.PutRule] bans, pins and boosts
// phrases. With [Index.CreateTicket], browsers can query the cluster directly.
//
// # Guarantees
//
// Each node serves suggestions from its own copy of the index. New phrases normally reach all nodes within a second, and no node
// serves a copy that is more than IndexConfig.MaxStale out of date. Deletions and rules are in effect on all live nodes when their
// call returns. A phrase that is learned from searches is shown to others only after IndexConfig.MinUsers users have searched for
// it. A retry by the SDK never counts an event twice.
//
// Ranking and experiments are described in https://github.com/holdfastdb/holdfast/blob/main/docs/types/autocomplete.md.
package suggest
