// Package activity records user events for product analytics, and queries them for trends, funnels, paths and experiments. Each event
// belongs to a project, a named container with its own retention period and quota.
//
//	_, err := c.Activity().ConfigureProject(ctx, "shop", activity.ProjectConfig{}, nil)
//	shop := c.Activity().Project("shop")
//	err = shop.Track(ctx, activity.Action{UserID: "ann", Event: "Signed Up"})
//	result, err := shop.Query(ctx, activity.Query{Kind: activity.Trend, Event: "Signed Up", Interval: activity.Day})
//
// # Guarantees
//
// [Project.Track] returns once its events are durable, and its retries count each event once. The result of a query includes every
// event that was acknowledged before the query began. Once [Project.EraseUser] returns, no result includes the person's earlier events.
//
// To buffer events in the background, use a Segment or RudderStack client, such as github.com/segmentio/analytics-go, with the
// project's write key. For other analyses, [Project.Export] provides the events as Parquet files. docs/types/activity.md defines
// people, sessions and the kinds of query.
package activity
