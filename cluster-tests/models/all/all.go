// Package all lists the data types that cluster tests use.
package all

import (
	"slices"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/activity"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/counters"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/files"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/links"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/metrics"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/notifications"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/suggest"
)

// plain returns the types that have a single workload and whose commands a model replays. Add a new type here.
func plain() []models.Type {
	return []models.Type{
		links.Type(),
		counters.Type(),
	}
}

// Types returns all data types.
func Types() []models.Type {
	return append(WithoutFlags(), flags.Type(), flags.Usage(), queues.Type(), notifications.Type(), files.Type(), activity.Type(), metrics.Type(), suggest.Type())
}

// WithoutFlags is for tests of shards. Each change of a flag syncs the state of all shards, which would hide some bugs.
// Queues, notifications, files, activity events, metrics and autocomplete are left out too, because no model replays their commands.
func WithoutFlags() []models.Type {
	return append([]models.Type{limits.Type(), limits.Policies(), sessions.Type()}, plain()...)
}

// SmallBurst is a size for InBursts at which the other data types can keep up with the rate limit checks.
const SmallBurst = 8

// InBursts returns all data types, with workloads that spread over all slots and make many concurrent calls. size is the
// number of concurrent rate limit checks. Other operations are more expensive, so their bursts are smaller.
func InBursts(size int) []models.Type {
	return slices.Concat(
		[]models.Type{limits.Type(), limits.Policies(), limits.Bursts(size), sessions.InBursts(min(size, 16) + size/64)},
		plain(),
		[]models.Type{flags.Type(), flags.Usage(), queues.InBatches(4 + size/32), notifications.Type(), files.Type(), activity.Type(), metrics.Type(), suggest.Type()},
	)
}
