package flags

import "cmp"

// MaxServed is the maximum number of counts in a UsageReport.
const MaxServed = 128

// RoutingKey keeps the usage of a flag set in one shard, so that a report is one command.
func (q *UsageReport) RoutingKey() string { return usageKey(q.Project, q.Env) }

// RoutingKey selects the shard that has the set's reports.
func (q *UsageQuery) RoutingKey() string { return usageKey(q.Project, q.Env) }

func usageKey(project, env string) string { return project + "/" + cmp.Or(env, "default") }

// RoutingKey spreads the units of an experiment over all shards.
func (q *ExposeRequest) RoutingKey() string { return q.Unit }

// RoutingKey selects the shard that has the unit's exposure.
func (q *ConvertRequest) RoutingKey() string { return q.Unit }
