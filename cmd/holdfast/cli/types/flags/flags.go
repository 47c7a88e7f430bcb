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
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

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
	args     []string
	retrying grpc.ClientConnInterface // retries calls as the SDK does, with an idempotency key for writes
	flags    pb.FlagsClient           // uses retrying
	api      pb.FlagsClient           // does not retry; for reads only
}

// scoped fills in the project of a request and, if it has that field, the environment. It returns req.
func scoped[Req proto.Message](s *scope, req Req) Req {
	m := req.ProtoReflect()
	fields := m.Descriptor().Fields()

	m.Set(fields.ByName("project"), protoreflect.ValueOfString(s.project))
	if env := fields.ByName("env"); env != nil {
		m.Set(env, protoreflect.ValueOfString(s.env))
	}
	return req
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

			retrying := cli.Retrying(cl)
			c := invocation{args: args, retrying: retrying, flags: pb.NewFlagsClient(retrying), api: pb.NewFlagsClient(cl.Conn())}
			return run(flags.WithActor(ctx, actor()), c)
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
