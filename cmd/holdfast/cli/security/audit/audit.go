// Package audit has the commands for the audit log and for approvals.
package audit

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

var filterFlags = cli.Help{
	"kind": "config, data, read, denial or eviction", "who": "a principal such as key:deploy, or a person",
	"area": serve.JoinWords(all.Types.Areas(), "or"), "operation": "an operation such as Kill",
	"target": "a part of the target", "subject": "the id of a user, client or session", "outcome": "OK, STARTED or the reason of an error",
	"recorded_after as since": "only records from this time on", "recorded_before as until": "only records before this time",
	"after_id": "only records with a greater id",
}

// New returns the "holdfast audit" command.
func New(c *cli.CLI) *cobra.Command {
	flags := cli.MergeFlags(filterFlags, cli.Help{"page_size": "records per page (default 100)", "page_token": "continue an earlier list"})

	cmd := c.CommandGroup("audit", "Show who changed or read what", cli.RPCCommand{
		Use: "list", Short: "List records, newest first; -o json includes their differences",
		Example: "  holdfast audit list --kind config --since 24h\n  holdfast audit list --target shop/prod/checkout -o json",
		Method:  "holdfast.audit.v1.Audit/ListRecords", Flags: flags,
		Columns: []string{"id", "at", "principal", "address", "area", "operation", "target", "outcome"},
	})

	cmd.AddCommand(newExport(c), newRetention(c))
	return cmd
}

func newExport(c *cli.CLI) *cobra.Command {
	req := &auditpb.ListRecordsRequest{PageSize: 1000}
	cmd := &cobra.Command{
		Use: "export", Short: "Write all matching records as JSON lines, newest first", Args: cobra.NoArgs,
		Example: "  holdfast audit export > audit.jsonl\n  holdfast audit export --after-id 4711 --until 1m",
		RunE: c.Connected(func(ctx context.Context, cl *client.Client, _ []string) error {
			for r, err := range cl.Audit().List(ctx, req) {
				if err != nil {
					return err
				}

				text, err := protojson.MarshalOptions{UseProtoNames: true}.Marshal(r)
				if err != nil {
					return err
				}

				var line bytes.Buffer
				_ = json.Compact(&line, text) // protojson deliberately randomizes its whitespace
				if _, err := fmt.Fprintln(c.Stdout, &line); err != nil {
					return err
				}
			}

			return nil
		}),
	}

	cli.AddFlags(cmd, req, filterFlags)
	return cmd
}

func newRetention(c *cli.CLI) *cobra.Command {
	var days uint32
	cmd := &cobra.Command{
		Use: "retention", Short: "Show or set how long records are kept", Args: cobra.NoArgs,
		Example: "  holdfast audit retention\n  holdfast audit retention --days 90",
	}
	cmd.Flags().Uint32Var(&days, "days", 0, "keep records for this many days, 7 to 3650")

	cmd.RunE = c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) (err error) {
		api := auditpb.NewAuditClient(cli.Retrying(cl))

		var r *auditpb.Retention
		if cmd.Flags().Changed("days") {
			r, err = api.SetRetention(ctx, &auditpb.SetRetentionRequest{Days: days})
		} else {
			r, err = api.GetRetention(ctx, &auditpb.GetRetentionRequest{})
		}

		if err != nil {
			return err
		}

		t := &cli.Table{}
		t.Add("retention", fmt.Sprintf("%d days", r.Days))

		for _, p := range r.Partitions {
			t.Add(p.Area+" "+p.Kind, fmt.Sprintf("%d records, %d of %d KiB, %d evicted", p.Records, p.Bytes>>10, p.MaxBytes>>10, p.Evicted))
		}
		return c.Print(r, t)
	})
	return cmd
}
