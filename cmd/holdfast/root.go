package main

import (
	"io"
	"slices"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/backup"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/bench"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/operations/users"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/audit"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/cert"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/keys"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/activity"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/counters"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/files"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/kv"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/limits"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/links"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/metrics"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/notifications"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/suggest"
	"github.com/holdfastdb/holdfast/rpc/all"
)

// newRoot returns the root command with all subcommands.
func newRoot(stdout, stderr io.Writer) *cobra.Command {
	return cli.Root(withGroups(&cobra.Command{
		Use:   "holdfast",
		Short: "A replicated store for " + all.Types.Titles(),
		Long: `Holdfast is a replicated store for ` + all.Types.Titles() + `.
A change is acknowledged when a quorum has it on disk, and takes effect exactly once, even if it is retried.

Start here:
  holdfast dev           start a node on this machine
  holdfast dev --demo    the same, with the data and the load of an example shop`,
	}), stdout, stderr, slices.Concat(
		inGroup("run", newDev, newStart),
		inGroup("types",
			limits.NewPolicy, limits.New,
			sessions.New,
			links.New,
			flags.New,
			queues.New,
			counters.New,
			kv.New,
			notifications.New,
			files.New,
			activity.New,
			metrics.New,
			suggest.New,
			users.New,
		),
		inGroup("operate", newCluster, backup.New, bench.New, newDebug),
		inGroup("secure", keys.New, cert.New, newEncryption, audit.New, audit.NewApproval),
		inGroup("", newVersion),
	)...)
}
