// Package activity has the commands for activity events.
package activity

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/activity"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

const service = "holdfast.activity.v1.Activity/"

// New returns the "activity" command.
func New(c *cli.CLI) *cobra.Command {
	name := []string{"project"}
	columns := []string{"project", "write_key", "partitions", "retention_days", "drop_properties", "events_per_second", "quota_bytes", "revision"}
	cmd := c.CommandGroup("activity", "Collect and query user activity events",
		cli.RPCCommand{
			Use: "create PROJECT", Short: "Create a project, or change the given settings", Example: "  holdfast activity create shop --drop-property email",
			Method: service + "PutProject", Args: name, Columns: columns, Vertical: true,
			Flags: cli.Help{
				"partitions": "1 to 256; it cannot change later (default 4)", "retention_days": "delete older events; 0 keeps all (default 365)",
				"drop_properties as drop-property": "property to remove from new events; repeatable", "drop_no_properties": "remove no properties from now on",
				"events_per_second": "rate limit of the write key, per node (default 200000)", "new_write_key": "replace the write key",
				"quota_bytes": "storage quota in bytes; 0 for no limit (default 20 GiB, or 1 TiB with a bucket)",
				"clear":       "list to empty: drop_properties", "revision": cli.RevisionHelp,
			},
		},
		cli.RPCCommand{Use: "get PROJECT", Short: "Show a project with its write key", Example: "  holdfast activity get shop", Method: service + "GetProject", Args: name, Columns: columns, Vertical: true},
		cli.RPCCommand{
			Use: "list", Short: "List projects", Example: "  holdfast activity list", Method: service + "ListProjects", Columns: columns[:4],
			Flags: cli.Help{"page_size": "entries per page (default 100)", "page_token": "continue an earlier list"},
		},
		cli.RPCCommand{
			Use: "usage PROJECT", Short: "Show how much of its quota a project uses", Example: "  holdfast activity usage shop",
			Method: service + "GetUsage", Args: name, Columns: []string{"used_bytes", "quota_bytes"},
		},
		cli.RPCCommand{
			Use: "delete PROJECT", Short: "Delete a project with all its events", Example: "  holdfast activity delete shop",
			Method: service + "DeleteProject", Args: name, Flags: cli.Help{"revision": cli.RevisionHelp},
		},
		cli.RPCCommand{
			Use: "rejected PROJECT", Short: "List rejected events with their reasons", Example: "  holdfast activity rejected shop",
			Method: service + "ListRejected", Args: name, Columns: []string{"received", "message_id", "reason"},
		},
		cli.RPCCommand{
			Use: "deletions PROJECT", Short: "Show how many erasures have not been applied to the files yet", Example: "  holdfast activity deletions shop",
			Method: service + "GetDeletions", Args: name, Columns: []string{"pending"},
		},
		cli.RPCCommand{
			Use: "drop-file PROJECT FILE", Short: "Give up a damaged file with its events", Example: "  holdfast activity drop-file shop 409c046b95f35c9e92fa8e9a93f1e96c",
			Method: service + "DropFile", Args: []string{"project", "file"}, Columns: []string{"name", "events"},
		},
	)

	cmd.AddCommand(newTail(c), newPerson(c), newForget(c), newImport(c), newExport(c))
	cmd.AddCommand(newTrend(c), newFunnel(c), newPaths(c), newExperiment(c), newSchema(c))

	cmd.Example = `  holdfast activity create shop
  holdfast activity tail shop
  holdfast activity trend shop --from 7d
  holdfast activity funnel shop /pricing 'Signed Up' 'Order Completed'`
	return cmd
}

// project gives a command access to one project.
type project struct {
	*activity.Project
	name string
	// rpc is for the commands that print the messages of the API. It retries like the SDK.
	rpc pb.ActivityClient
}

// inProject returns the RunE of a command whose first argument is a project. The RunE connects to the cluster, and calls run with the
// project and the remaining arguments. It does not set a timeout.
func inProject(c *cli.CLI, run func(ctx context.Context, api *project, args []string) error) func(*cobra.Command, []string) error {
	return c.Connected(func(ctx context.Context, cl *client.Client, args []string) error {
		rpc := pb.NewActivityClient(cli.Retrying(cl))
		return run(ctx, &project{Project: cl.Activity().Project(args[0]), name: args[0], rpc: rpc}, args[1:])
	})
}

// restJSON wraps a message so that it marshals to the same JSON as in the REST API.
type restJSON struct{ proto.Message }

// MarshalJSON implements json.Marshaler.
func (m restJSON) MarshalJSON() ([]byte, error) {
	protoJSON, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m.Message)
	if err != nil {
		return nil, err
	}
	return protocol.RewriteJSON(m.Message, protoJSON)
}

// timeFlag is a flag value that accepts an RFC 3339 time, a date, or a duration before now.
type timeFlag struct {
	// For a date, Time is midnight in UTC.
	time.Time
	isDate bool
}

// Set implements pflag.Value.
func (m *timeFlag) Set(text string) error {
	for _, layout := range []string{time.RFC3339, time.DateOnly} {
		if t, err := time.Parse(layout, text); err == nil {
			*m = timeFlag{t, layout == time.DateOnly}
			return nil
		}
	}

	ago, err := cli.ParseDuration(text)
	if err != nil {
		return errors.New("use a time such as 2027-01-31T12:00:00Z, a date, or how long ago, such as 7d")
	}

	*m = timeFlag{Time: time.Now().Add(-ago)}
	return nil
}

// in returns the flag's time, or nil if the flag was not set. A date means midnight in zone.
func (m *timeFlag) in(zone *time.Location) *timestamppb.Timestamp {
	switch {
	case m.IsZero():
		return nil
	case m.isDate:
		return timestamppb.New(time.Date(m.Year(), m.Month(), m.Day(), 0, 0, 0, 0, zone))
	}
	return timestamppb.New(m.Time)
}

func (*timeFlag) String() string { return "" }

// Type implements pflag.Value.
func (*timeFlag) Type() string { return "time" }

// timeRange holds the values of --from and --to.
type timeRange struct{ from, to timeFlag }

func addTimeRangeFlags(cmd *cobra.Command) *timeRange {
	p := &timeRange{}
	cmd.Flags().Var(&p.from, "from", "only events from this time, date, or duration ago, such as 7d")
	cmd.Flags().Var(&p.to, "to", "only events before this time, date, or duration ago")
	return p
}

func eventCells(e *pb.ActivityEvent) []string {
	return []string{cli.FormatTime(e.Time), e.Event, e.UserId, e.AnonymousId, e.Path, e.Properties}
}

func newTail(c *cli.CLI) *cobra.Command {
	var all bool
	cmd := &cobra.Command{
		Use: "tail PROJECT", Short: "Show events as they arrive, until Ctrl-C", Args: cobra.ExactArgs(1),
		Example: "  holdfast activity tail shop\n  holdfast activity tail shop --all -o json",
		RunE: inProject(c, func(ctx context.Context, api *project, _ []string) error {
			cursor := activity.Now
			if all {
				cursor = ""
			}

			if err := tail(ctx, c, api, cursor); ctx.Err() == nil {
				return err
			}
			return nil
		}),
	}

	cmd.Flags().BoolVar(&all, "all", false, "start at the oldest available event")
	return cmd
}

// tail prints the events after cursor until an error occurs.
func tail(ctx context.Context, c *cli.CLI, api *project, cursor string) error {
	const longPollTimeout = 20 * time.Second

	// The first call does not long-poll, because a retry with the cursor "now" would skip the events that arrived in the meantime.
	req := &pb.ActivityStreamRequest{Project: api.name, Cursor: cursor}
	for {
		batch, err := api.rpc.Stream(ctx, req, conn.MayTake(longPollTimeout))
		if err != nil {
			return err
		}
		if err := printEvents(c, batch.Events); err != nil {
			return err
		}

		req.Cursor = batch.Cursor
		req.WaitSeconds = longPollTimeout.Seconds()
	}
}

// printEvents prints one line per event, even with -o json, so that other programs can consume the output as a stream.
func printEvents(c *cli.CLI, events []*pb.ActivityEvent) error {
	t := &cli.Table{}
	for _, e := range events {
		var err error
		switch c.Format {
		case "table":
			t.Add(eventCells(e)...)
		case "json":
			var line []byte
			if line, err = (restJSON{e}).MarshalJSON(); err == nil {
				_, err = fmt.Fprintf(c.Stdout, "%s\n", line)
			}
		default:
			err = c.PrintValue([]restJSON{{e}}, nil)
		}

		if err != nil {
			return err
		}
	}

	return c.PrintTable(t)
}

const idKindHelp = "what ID is: user or anonymous (default both)"

func newPerson(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{Use: "person PROJECT ID", Short: "Show the events of a person", Args: cobra.ExactArgs(2), Example: "  holdfast activity person shop ann --from 7d"}
	p := addTimeRangeFlags(cmd)
	kind := cmd.Flags().String("kind", "", idKindHelp)
	cmd.RunE = inProject(c, func(ctx context.Context, api *project, args []string) error {
		req := &pb.ActivityPersonRequest{Project: api.name, Id: args[0], Kind: *kind, From: p.from.in(time.UTC), To: p.to.in(time.UTC)}
		person, err := readPerson(ctx, api, req)
		if err != nil {
			return err
		}
		if person.LinkedUserId != "" {
			c.Warnf("this is an anonymous id of the user %q, whose other events are not shown", person.LinkedUserId)
		}

		t := &cli.Table{Header: []string{"session", "time", "event", "user", "anonymous id", "path", "properties"}}
		for _, e := range person.Events {
			t.Add(append([]string{fmt.Sprint(e.Session)}, eventCells(e)...)...)
		}
		return c.PrintValue(restJSON{person}, t)
	})

	return cmd
}

// readPerson returns a person with the events of all pages.
func readPerson(ctx context.Context, api *project, req *pb.ActivityPersonRequest) (*pb.ActivityPerson, error) {
	var events []*pb.ActivityEvent
	for {
		page, err := api.rpc.GetPerson(ctx, req, conn.MayTake(pb.MaxQueryTime))
		if err != nil {
			return nil, err
		}

		events = append(events, page.Events...)
		if page.NextPageToken == "" {
			page.Events = events
			return page, nil
		}
		req.PageToken = page.NextPageToken
	}
}

func newForget(c *cli.CLI) *cobra.Command {
	var anonymize, wait bool
	var kind string
	cmd := &cobra.Command{
		Use: "forget PROJECT ID", Aliases: []string{"erase"}, Short: "Erase or anonymize a person's past events (GDPR user erasure)", Args: cobra.ExactArgs(2),
		Example: "  holdfast activity forget shop ann --wait",
		RunE: inProject(c, func(ctx context.Context, api *project, args []string) error {
			if err := api.EraseUser(ctx, args[0], &activity.EraseUserOptions{IDKind: activity.IDKind(kind), Anonymize: anonymize}); err != nil {
				return err
			}

			pending, err := api.CountPendingErasures(ctx)
			progress := c.Progress("rewriting files", 0)
			for err == nil && wait && pending > 0 {
				progress.SetMessage(fmt.Sprint(pending, " deletions are left"))
				if err = sleep.For(ctx, time.Second); err == nil {
					pending, err = api.CountPendingErasures(ctx)
				}
			}

			if progress.Done(); err != nil {
				return fmt.Errorf("the person is deleted, but the state of the files is unknown: %w", err)
			}

			return c.Print(&pb.ActivityDeletions{Pending: uint32(pending)}, &cli.Table{Rows: [][]string{
				{fmt.Sprint("No query returns these events any more. Deletions that the files do not reflect yet: ", pending)},
			}})
		}),
	}

	cmd.Flags().StringVar(&kind, "kind", "", idKindHelp)
	cmd.Flags().BoolVar(&anonymize, "anonymize", false, "keep the events under a random id, without their properties")
	cmd.Flags().BoolVar(&wait, "wait", false, "wait until all erasures have been applied to the files")
	return cmd
}
