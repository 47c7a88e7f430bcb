package flags

import "cmp"

// MaxServed is the maximum number of Served messages (evaluation counts per flag and variant) in a UsageReport.
const MaxServed = 128

// RoutingKey keeps the usage of a flag set in one shard, so that a report is one command.
func (req *UsageReport) RoutingKey() string { return usageKey(req.Project, req.Env) }

// RoutingKey selects the shard that stores the flag set's usage reports.
func (req *UsageQuery) RoutingKey() string { return usageKey(req.Project, req.Env) }

func usageKey(project, env string) string { return project + "/" + cmp.Or(env, "default") }

// RoutingKey spreads the units of an experiment, such as users, over all shards.
func (req *ExposeRequest) RoutingKey() string { return req.Unit }

// RoutingKey selects the shard that recorded which variant the unit was exposed to.
func (req *ConvertRequest) RoutingKey() string { return req.Unit }
