// Package cli contains what all commands share: flags, connections, output and errors. Most commands make a single gRPC call. They
// are declared as an RPCCommand, from which this package derives the arguments, flags and output table by protobuf reflection.
package cli

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"regexp"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/client"
)

// CLI is the environment of a command: its output and the cluster that it talks to.
type CLI struct {
	Stdout, Stderr io.Writer
	Addrs          []string // gRPC addresses of nodes
	HTTPURLs       []string // for file uploads and downloads; if empty, the nodes' advertised addresses are used
	Format         string   // table, json or yaml
	credentials    credentials
}

// formats are the values of --output.
var formats = []string{"table", "json", "yaml"}

// Root adds commands to the root command, and sets up the shared flags, usage errors and shell completion.
func Root(root *cobra.Command, stdout, stderr io.Writer, commands ...func(*CLI) *cobra.Command) *cobra.Command {
	c := &CLI{Stdout: stdout, Stderr: stderr}
	root.SilenceErrors = true
	root.SilenceUsage = true

	root.PersistentPreRunE = func(cmd *cobra.Command, _ []string) error {
		if !slices.Contains(formats, c.Format) {
			return UsageErrorf("-o %q: use table, json or yaml", c.Format)
		}
		return rejectEmpty(cmd)
	}

	root.SetOut(stdout)
	root.SetErr(stderr)
	root.SetFlagErrorFunc(flagError)
	root.PersistentFlags().StringSliceVar(&c.Addrs, "addr", defaultAddrs(), "gRPC addresses of one or more nodes, or set $HOLDFAST_ADDR")
	root.PersistentFlags().StringVarP(&c.Format, "output", "o", "table", "output format: table, json or yaml")
	c.credentials.addFlags(root.PersistentFlags())
	_ = root.RegisterFlagCompletionFunc("output", cobra.FixedCompletions(formats, cobra.ShellCompDirectiveNoFileComp))

	for _, command := range commands {
		cmd := command(c)
		if cmd.HasSubCommands() { // skips dev and start, whose --zone is not a time zone
			acceptSynonyms(cmd)
		}
		root.AddCommand(cmd)
	}

	root.InitDefaultCompletionCmd() // cobra would add completion and help in Execute, too late for the changes below
	root.InitDefaultHelpCmd()

	for _, sub := range root.Commands() {
		if sub.Name() == "help" {
			sub.Args = func(_ *cobra.Command, args []string) error {
				cmd, rest, err := root.Find(args)
				if err == nil && len(rest) > 0 && cmd.HasSubCommands() {
					return unknownCommand(cmd, rest[0])
				}
				return err
			}
		}
	}

	usageOnBadArgs(root)
	return root
}

// negativeNumber matches the error for an argument such as -5.
var negativeNumber = regexp.MustCompile(`^unknown shorthand flag: '\d'`)

func flagError(_ *cobra.Command, err error) error {
	if negativeNumber.MatchString(err.Error()) {
		return UsageErrorf("%w; write -- before a negative number, and the flags before that", err)
	}
	return UsageErrorf("%w", err)
}

func defaultAddrs() []string {
	if v := os.Getenv("HOLDFAST_ADDR"); v != "" {
		return strings.Split(v, ",")
	}
	return []string{"127.0.0.1:7400"}
}

// usageOnBadArgs makes cmd and all its subcommands return a usage error for invalid positional arguments or an unknown subcommand.
func usageOnBadArgs(cmd *cobra.Command) {
	if check := cmd.Args; check != nil {
		cmd.Args = func(cmd *cobra.Command, args []string) error {
			if err := check(cmd, args); err != nil {
				return UsageErrorf("%w\nUsage: %s", err, cmd.UseLine())
			}
			return nil
		}
	}

	if cmd.RunE == nil && cmd.Run == nil {
		cmd.RunE = func(cmd *cobra.Command, args []string) error {
			if len(args) > 0 {
				return unknownCommand(cmd, args[0])
			}
			return cmd.Help()
		}
	}

	for _, sub := range cmd.Commands() {
		usageOnBadArgs(sub)
	}
}

func unknownCommand(parent *cobra.Command, name string) error {
	parent.SuggestionsMinimumDistance = 2 // cobra applies this default only to the root command
	if similar := parent.SuggestionsFor(name); len(similar) > 0 {
		return UsageErrorf("unknown command %q for %q; did you mean %s?", name, parent.CommandPath(), strings.Join(similar, " or "))
	}
	return UsageErrorf("unknown command %q for %q", name, parent.CommandPath())
}

// Run executes a command line, prints its error and returns the exit code.
func Run(ctx context.Context, root *cobra.Command, args []string) int {
	root.SetArgs(args)
	cmd, err := root.ExecuteContextC(ctx)
	if err == nil {
		return ExitOK
	}

	code := ExitCode(err)
	if exit, ok := errors.AsType[*ExitError](err); ok && exit.Logged {
		return code
	}

	if !errors.Is(err, ErrDenied) {
		stderr := root.ErrOrStderr()
		fmt.Fprintln(stderr, "holdfast:", RedactSecrets(stripSDKPrefix(err.Error())))

		switch code {
		case ExitUsage:
			fmt.Fprintf(stderr, "See: %s --help\n", cmd.CommandPath())
		case ExitRejected:
			if errors.Is(err, client.ErrUnauthenticated) {
				fmt.Fprintln(stderr, "Pass a valid API key with --api-key-file or $HOLDFAST_API_KEY.")
			}
		case ExitUnreachable:
			if reachedNode(err) {
				break
			}
			fmt.Fprintln(stderr, "Is a node running? Start one with holdfast dev, or choose another address with --addr or $HOLDFAST_ADDR.")
		}
	}

	return code
}
