package console

import (
	"github.com/holdfastdb/holdfast/console/operations/cluster"
	"github.com/holdfastdb/holdfast/console/operations/diagnostics"
	"github.com/holdfastdb/holdfast/console/operations/users"
	"github.com/holdfastdb/holdfast/console/security/access"
	"github.com/holdfastdb/holdfast/console/types/activity"
	"github.com/holdfastdb/holdfast/console/types/counters"
	"github.com/holdfastdb/holdfast/console/types/files"
	"github.com/holdfastdb/holdfast/console/types/flags"
	"github.com/holdfastdb/holdfast/console/types/kv"
	"github.com/holdfastdb/holdfast/console/types/limits"
	"github.com/holdfastdb/holdfast/console/types/links"
	"github.com/holdfastdb/holdfast/console/types/metrics"
	"github.com/holdfastdb/holdfast/console/types/notifications"
	"github.com/holdfastdb/holdfast/console/types/queues"
	"github.com/holdfastdb/holdfast/console/types/sessions"
	"github.com/holdfastdb/holdfast/console/types/suggest"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

// Sections lists the sections in the order of the navigation.
func Sections() []page.Section {
	return []page.Section{
		cluster.Overview(),
		cluster.Section(),
		limits.Section(),
		sessions.Section(),
		flags.Section(),
		queues.Section(),
		links.Section(),
		counters.Section(),
		kv.Section(),
		notifications.Section(),
		files.Section(),
		activity.Section(),
		metrics.Section(),
		suggest.Section(),
		users.Section(),
		access.Section(),
		diagnostics.Section(),
	}
}
