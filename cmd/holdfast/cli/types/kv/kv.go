// Package kv implements the "holdfast kv" commands.
package kv

import (
	"context"
	"fmt"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const service = "holdfast.kv.v1.KV/"

// New returns the "kv" command and its subcommands.
func New(c *cli.CLI) *cobra.Command {
	keyArg := []string{"key"}
	cmd := c.CommandGroup("kv", "Store values under keys, which Redis clients can use too",
		cli.RPCCommand{
			Use: "delete KEY", Short: "Delete an entry; the exit code is 1 if none was deleted",
			Example: "  holdfast kv delete greeting\n  holdfast kv delete lock:report --if-value worker-1",
			Method:  service + "Delete", Args: keyArg, Columns: []string{"deleted"},
			Rejected: func(resp proto.Message) bool { return !resp.(*pb.DeleteResponse).Deleted },
			Flags:    cli.Help{"if_value": "delete only if the entry has this value", "if_binary_value": ifBinaryValueHelp},
		},
		cli.RPCCommand{
			Use: "list", Short: "List the entries of all databases; -o json includes their values",
			Example: "  holdfast kv list --prefix cart:\n  holdfast kv list --prefix @1/",
			Method:  service + "List", Table: cli.TableOf(listTable),
			Flags: cli.Help{"prefix": "only keys that begin with this text", "page_size": "entries per page (default 100)", "page_token": "continue an earlier list"},
		},
		cli.RPCCommand{
			Use: "increment KEY", Short: "Add to a value that is a decimal integer",
			Example: "  holdfast kv increment visits\n  holdfast kv increment visits --delta -5",
			Method:  service + "Increment", Args: keyArg, Columns: []string{"value", "expires_at"},
			Flags: cli.Help{"delta": "the amount, which may be negative (default 1)"},
		},
		cli.RPCCommand{
			Use: "expire KEY", Short: "Change the expiry of an entry; the exit code is 1 if there is no entry",
			Example: "  holdfast kv expire greeting --ttl 15m\n  holdfast kv expire greeting --persist",
			Method:  service + "Expire", Args: keyArg, Columns: []string{"applied", "expires_at"},
			Rejected: func(resp proto.Message) bool { return !resp.(*pb.WriteResponse).Applied },
			Flags:    cli.Help{"ttl in seconds": "when the entry expires, such as 15m", expiresAt: expiresAtHelp, "persist": "remove the expiry"},
		},
		cli.RPCCommand{
			Use: "usage", Short: "Show the size of all entries, and their quota", Example: "  holdfast kv usage",
			Method: service + "GetUsage", Columns: []string{"entries", "used_bytes", "quota_bytes"},
		},
		cli.RPCCommand{
			Use: "quota SIZE", Short: "Set the quota that all databases share; 0 means no limit", Example: "  holdfast kv quota 50GiB",
			Method: service + "SetQuota", Args: []string{"quota_bytes"}, Columns: []string{"quota_bytes"},
		},
	)

	cmd.AddCommand(newSet(c), newGet(c))
	cmd.Example = "  holdfast kv set greeting hello --ttl 1h\n  holdfast kv get greeting\n" + cmd.Example
	cmd.Long = cmd.Short + `.

A key of database 0 is written as it is. Other databases have a prefix from @1/ to @15/, and a key that itself begins with @ needs
the prefix @0/. Write ~, control characters and bytes that are not UTF-8 as ~ and two upper-case hexadecimal digits, such as ~7E.`
	return cmd
}

const (
	ifBinaryValueHelp = "like --if-value, but takes any bytes, or @FILE"
	expiresAt         = "expires_at as expires-at"
	expiresAtHelp     = "instead of --ttl: a time, such as 2030-01-31T00:00:00Z"
)

func listTable(resp *pb.ListResponse) *cli.Table {
	t := &cli.Table{Header: []string{"key", "size", "expires at"}}
	for _, e := range resp.Entries {
		t.Add(e.Key, cli.FormatSize(int64(len(e.Bytes()))), cli.FormatTime(e.ExpiresAt))
	}

	t.AddNextPageHint(resp.NextPageToken)
	return t
}

func newGet(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "get KEY", Short: "Print a value; the exit code is 1 if there is no entry",
		Long: `Print the value of an entry. The exit code is 1 if there is none.

A pipe or a file gets exactly the stored bytes. On a terminal, a value that is not printable text is quoted, with Go's escapes.
-o json and -o yaml also show the expiry, and have a value that is not UTF-8 in binary_value, as base64.`,
		Example: "  holdfast kv get greeting\n  holdfast kv get @1/logo > logo.png\n  holdfast kv get greeting -o json",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			if err := checkKey(args[0]); err != nil {
				return err
			}

			entry, err := pb.NewKVClient(cli.Retrying(cl)).Get(ctx, &pb.GetRequest{Key: args[0]})
			if err != nil {
				return err
			}

			switch {
			case c.Format != "table":
				return c.Print(entry, nil)
			case cli.IsTerminal(c.Stdout):
				_, err = fmt.Fprintln(c.Stdout, forTerminal(string(entry.Bytes())))
			default:
				_, err = c.Stdout.Write(entry.Bytes())
			}
			return err
		}),
	}
}

// checkKey rejects a key that protobuf cannot send.
func checkKey(key string) error {
	if !utf8.ValidString(key) {
		return cli.UsageErrorf("the key is not UTF-8: write each other byte as ~ and two hexadecimal digits, such as ~FF")
	}
	return nil
}

// forTerminal quotes a value unless it is printable text, so that the client that stored it cannot inject escape sequences.
func forTerminal(value string) string {
	isUnsafe := func(r rune) bool { return !strconv.IsPrint(r) && r != '\n' && r != '\t' }
	if !utf8.ValidString(value) || strings.ContainsFunc(value, isUnsafe) {
		return strconv.Quote(value)
	}
	return strings.TrimSuffix(value, "\n")
}

func newSet(c *cli.CLI) *cobra.Command {
	req := &pb.SetRequest{}
	cmd := &cobra.Command{
		Use: "set KEY [VALUE]", Short: "Create or replace an entry; the exit code is 1 if a condition is not met",
		Example: `  holdfast kv set greeting hello --ttl 1h
  holdfast kv set lock:report worker-1 --if-absent --ttl 30s
  holdfast kv set @1/logo --file logo.png
  gzip < report.csv | holdfast kv set report --file -`,
		Args: cobra.RangeArgs(1, 2), ValidArgsFunction: cobra.NoFileCompletions,
	}

	path := cmd.Flags().String("file", "", "read the value from this file instead, or from standard input if it is -")
	cli.AddFlags(cmd, req, cli.Help{
		"ttl in seconds": "when the entry expires, such as 24h (default never)", "keep_ttl": "keep the expiry of the entry that is replaced",
		"if_absent": "set only if there is no entry", "if_present": "set only if there is an entry", expiresAt: expiresAtHelp,
		"if_value": "set only if the entry has this value", "if_binary_value": ifBinaryValueHelp,
	})

	cmd.RunE = func(cmd *cobra.Command, args []string) (err error) {
		if cmd.Flags().Changed("ttl") && req.Ttl == 0 {
			return cli.UsageErrorf("--ttl is 0: leave it out for an entry that does not expire")
		}
		if err := checkKey(args[0]); err != nil {
			return err
		}

		req.Key = args[0]
		if req.BinaryValue, err = readValue(args[1:], *path); err != nil {
			return err
		}

		return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error { return set(ctx, c, cl, req) })
	}
	return cmd
}

// readValue returns the value from the optional argument or from the file at path. It is not nil, even if it is empty.
func readValue(args []string, path string) ([]byte, error) {
	switch {
	case (len(args) == 0) == (path == ""):
		return nil, cli.UsageErrorf("give either VALUE or --file")
	case path == "":
		return []byte(args[0]), nil
	}

	value, err := cli.ReadFile(path)
	if err != nil {
		return nil, cli.UsageErrorf("--file: %w", err)
	}
	if len(value) > pb.MaxValueBytes {
		return nil, cli.UsageErrorf("--file: the value has %d bytes, the maximum is %d", len(value), pb.MaxValueBytes)
	}
	return value, nil
}

func set(ctx context.Context, c *cli.CLI, cl *client.Client, req *pb.SetRequest) error {
	resp, err := pb.NewKVClient(cl.Conn()).Set(ctx, req)
	if err != nil {
		return err
	}

	t := &cli.Table{Header: []string{"applied", "expires at"}}
	t.Add(strconv.FormatBool(resp.Applied), cli.FormatTime(resp.ExpiresAt))
	if err := c.Print(resp, t); err != nil {
		return err
	}

	if !resp.Applied {
		return cli.ErrDenied
	}
	return nil
}
