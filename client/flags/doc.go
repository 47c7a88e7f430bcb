// Package flags evaluates and changes feature flags, which turn features on and off, target them at some users and roll them out
// gradually without a deployment. A [Set] holds the flags of one project in one environment:
//
//	shop := c.Flags().Set("shop", nil)
//	_, err := shop.Put(ctx, "new-checkout", flags.Boolean(false), nil)
//	_, err = shop.On(ctx, "new-checkout", nil)
//	if shop.Bool(ctx, "new-checkout", false, flags.Context{"targetingKey": userID}) { … }
//
// # Evaluation
//
// [Set.Bool], [Set.String], [Set.Int], [Set.Float] and [Object] evaluate a flag in the caller's process, without a network call. They never
// fail: if a flag is missing or cannot be evaluated, they return the caller's default, and methods such as [Set.BoolDetails] tell why.
//
// The first evaluation starts a watch, which fetches the rules (the flag definitions) and keeps them current until the client is closed.
// If a node fails, the watch resumes on another one. While the cluster is unreachable, the last rules stay in use. [SetOptions] can name
// files that provide rules for a process that starts during an outage.
//
// # Consistency
//
// Each write takes effect exactly once, and a write that changes something increments the revision of its set. Evaluations see a write
// atomically, and the revision in use never decreases.
//
// A Set reads its own writes: a write returns once evaluations on the same Set see it. If the watch has not delivered the write after two
// seconds or when the context ends, for example because its node has just failed, the write still succeeds and evaluations see it later.
// Other clients receive a write asynchronously. To wait for it there, or without that time limit, pass its revision to [Set.WaitFor].
//
// # Next steps
//
// [Config] describes targeting rules and rollouts, [Set.Kill] is the kill switch for incidents, and [Set.StartExperiment] starts an A/B
// test. [Service] manages whole sets and webhooks. Package [github.com/holdfastdb/holdfast/client/flags/flagstest] provides flags for
// tests without a cluster, and package [github.com/holdfastdb/holdfast/client/flags/provider] connects a Set to OpenFeature.
package flags
