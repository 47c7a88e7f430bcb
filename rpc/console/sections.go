package console

import (
	"github.com/holdfastdb/holdfast/rpc/console/access"
	"github.com/holdfastdb/holdfast/rpc/console/cluster"
	"github.com/holdfastdb/holdfast/rpc/console/diagnostics"
	"github.com/holdfastdb/holdfast/rpc/console/flags"
	"github.com/holdfastdb/holdfast/rpc/console/limits"
	"github.com/holdfastdb/holdfast/rpc/console/links"
	"github.com/holdfastdb/holdfast/rpc/console/page"
	"github.com/holdfastdb/holdfast/rpc/console/queues"
	"github.com/holdfastdb/holdfast/rpc/console/sessions"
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
		access.Section(),
		diagnostics.Section(),
	}
}
