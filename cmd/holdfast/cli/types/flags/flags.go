// Package flags contains the commands for feature flags.
package flags

import (
	"cmp"
	"context"
	"os"
	"os/user"
	"strconv"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// scope is the state that the commands share: the CLI, and the flag set selected by --project and --env.
type scope struct {
	*cli.CLI
	project, env string
}

// New returns the command "flag".
func New(c *cli.CLI) *cobra.Command {
	s := &scope{CLI: c}
	cmd := &cobra.Command{
		Use: "flag", Short: "Feature flags and their segments",
		Example: `  holdfast flag create new-checkout
  holdfast flag on new-checkout
  holdfast flag import flags.json --project shop --env production
  holdfast flag explain new-checkout --context '{"targetingKey":"ann"}'
  holdfast flag kill new-checkout --reason outage`,
	}

	cmd.PersistentFlags().StringVar(&s.project, "project", "default", "project of the flags")
	cmd.PersistentFlags().StringVar(&s.env, "env", "default", "environment of the project")
	segment := &cobra.Command{Use: "segment", Short: "Lists of keys and rules that flags refer to with $ref", Example: "  holdfast flag segment list"}
	segment.AddCommand(s.itemCommands(segmentKind())...)
	cmd.AddCommand(s.itemCommands(flagKind())...)
	cmd.AddCommand(s.switchCommands()...)
	cmd.AddCommand(segment, s.create(), s.kill(), s.promote(), s.explain(), s.explainAll(), s.copies(), s.sets(), s.deleteSet(), s.split())
	cmd.AddCommand(s.importFile(), s.apply(), s.diff(), s.export())
	cmd.AddCommand(s.usage(), s.stale(), s.experiment(), s.webhook())
	return cmd
}

// invocation holds the arguments and connections of one run of a command.
type invocation struct {
	args  []string
	flags *flags.Flags
	api   pb.FlagsClient // the generated client, for reads that need the raw response, such as a single page
}

// command returns a command that connects to the cluster and calls run. The number of arguments is derived from use, the usage line,
// in which brackets mark an optional argument. A command that takes a FILE has no overall deadline, because it may make any number of
// calls.
func (s *scope) command(use, short, example string, run func(context.Context, invocation) error) *cobra.Command {
	numArgs := strings.Count(use, " ")
	hasFile := strings.Contains(use, "FILE")
	cmd := &cobra.Command{Use: use, Short: short, Example: example, Args: cobra.ExactArgs(numArgs)}
	if strings.Contains(use, "[") {
		cmd.Args = cobra.RangeArgs(numArgs-1, numArgs)
	}
	if !hasFile {
		cmd.ValidArgsFunction = cobra.NoFileCompletions
	}

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		return s.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
			if hasFile {
				ctx = cmd.Context()
			}
			return run(flags.WithActor(ctx, actor()), invocation{args, cl.Flags(s.project, flags.Env(s.env)), pb.NewFlagsClient(cl.Conn())})
		})
	}
	return cmd
}

// actor returns the user name to record in the flag history, with non-ASCII characters escaped so that it is a valid header
// value.
func actor() string {
	name := cmp.Or(os.Getenv("HOLDFAST_ACTOR"), os.Getenv("USER"))
	if name == "" { // as in most containers
		if u, err := user.Current(); err == nil {
			name = u.Username
		}
	}

	quoted := strconv.QuoteToASCII(name)
	return quoted[1 : len(quoted)-1]
}

const reasonHelp = "why the change is made, for the history"

// Command-line options that several commands share. This package says "option" for a command-line flag, to avoid confusion with
// feature flags.
var (
	writeHelp = cli.Help{"reason": reasonHelp, "revision": "write only if this is the current revision; 0 means that there must be none"}
	pageHelp  = cli.Help{"page_size": "rows to show", "page_token": "continue an earlier list"}
)

// bindOptions adds a command-line option to cmd for each request field that is listed in groups, and returns cmd.
func bindOptions(cmd *cobra.Command, request proto.Message, groups ...cli.Help) *cobra.Command {
	cli.AddFlags(cmd, request, cli.MergeFlags(groups...))
	return cmd
}
