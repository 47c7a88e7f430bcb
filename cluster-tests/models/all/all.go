// Package all lists the data types that cluster tests use.
package all

import (
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/activity"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/files"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/kv"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/links"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/metrics"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/suggest"
)

// replayedTypes returns the data types that have a single workload and a reference model that replays their commands.
// Add new data types of this kind here.
func replayedTypes() []models.Type {
	return []models.Type{
		links.Type(),
		counters.Type(),
		kv.Type(),
	}
}

// Types returns all data types.
func Types() []models.Type {
	return append(WithoutFlags(), flags.Type(), flags.Usage(), queues.Type(), notifications.Type(), files.Type(), activity.Type(), metrics.Type(), suggest.Type())
}

// WithoutFlags returns the data types for tests of the shard layer. It omits feature flags, because every flag change syncs
// the state of all shards, which would hide some bugs. It also omits queues, notifications, files, activity events, metrics
// and autocomplete, because no model replays their commands.
func WithoutFlags() []models.Type {
	return append([]models.Type{limits.Type(), limits.Policies(), sessions.Type()}, replayedTypes()...)
}

// WithRedis returns the data types for tests of the Redis protocol. The nodes must have their Redis ports open.
func WithRedis() []models.Type {
	return []models.Type{limits.Type(), limits.Policies(), kv.Type(), kv.Redis()}
}

// SmallBurst is a size argument for InBursts that is small enough that rate limit checks do not crowd out the other data types.
const SmallBurst = 8

// InBursts returns all data types, with workloads that use keys in all hash slots and make many concurrent calls. size is the
// number of concurrent rate limit checks. Other operations are more expensive, so their bursts are smaller.
func InBursts(size int) []models.Type {
	return slices.Concat(
		[]models.Type{limits.Type(), limits.Policies(), limits.Bursts(size), sessions.InBursts(min(size, 16) + size/64)},
		replayedTypes(),
		[]models.Type{flags.Type(), flags.Usage(), queues.InBatches(4 + size/32), notifications.Type(), files.Type(), activity.Type(), metrics.Type(), suggest.Type()},
	)
}
