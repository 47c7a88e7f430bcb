package flags

import (
	"context"
	"fmt"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// kind describes one kind of item, flags or segments, for the commands that exist for both.
type kind struct {
	name                       string
	path, key, definition      string   // command path, sample key and sample definition for the examples in the help
	listOptions, deleteOptions cli.Help // extra options of the list and delete commands, respectively

	put     func(pb.FlagsClient, context.Context, *pb.PutRequest, ...grpc.CallOption) (*pb.Item, error)
	get     func(pb.FlagsClient, context.Context, *pb.GetRequest, ...grpc.CallOption) (*pb.Item, error)
	delete  func(pb.FlagsClient, context.Context, *pb.DeleteRequest, ...grpc.CallOption) (*pb.WriteResponse, error)
	revert  func(pb.FlagsClient, context.Context, *pb.RevertRequest, ...grpc.CallOption) (*pb.Item, error)
	list    func(pb.FlagsClient, context.Context, *pb.ListRequest, ...grpc.CallOption) (*pb.ListResponse, error)
	history func(pb.FlagsClient, context.Context, *pb.HistoryRequest, ...grpc.CallOption) (*pb.HistoryResponse, error)
}

func flagKind() kind {
	return kind{
		name: "flag", path: "flag", key: "banner", definition: `{"state":"ENABLED","variants":{"red":"#f00","off":""},"defaultVariant":"red"}`,
		listOptions:   cli.Help{"text": "only flags with this text in their key or description", "owner": "only flags of this owner", "state": "enabled, disabled or killed"},
		deleteOptions: liftHelp,
		put:           pb.FlagsClient.Put, get: pb.FlagsClient.Get, delete: pb.FlagsClient.Delete, revert: pb.FlagsClient.Revert,
		list: pb.FlagsClient.List, history: pb.FlagsClient.History,
	}
}

func segmentKind() kind {
	return kind{
		name: "segment", path: "flag segment", key: "testers", definition: `{"keys":["ann","bob"]}`,
		listOptions: cli.Help{"text": "only segments with this text in their key"},
		put:         pb.FlagsClient.PutSegment, get: pb.FlagsClient.GetSegment, delete: pb.FlagsClient.DeleteSegment, revert: pb.FlagsClient.RevertSegment,
		list: pb.FlagsClient.ListSegments, history: pb.FlagsClient.SegmentHistory,
	}
}

// examples formats example command lines, replacing KEY with the sample key.
func (k kind) examples(lines ...string) string {
	prefix := "  holdfast " + k.path + " "
	return strings.ReplaceAll(prefix+strings.Join(lines, "\n"+prefix), "KEY", k.key)
}

// itemCommands returns the commands that exist for both flags and segments.
func (s *scope) itemCommands(k kind) []*cobra.Command {
	return []*cobra.Command{s.put(k), s.get(k), s.list(k), s.delete(k), s.history(k), s.revert(k)}
}

func (s *scope) put(k kind) *cobra.Command {
	req := &pb.PutRequest{}
	return bindOptions(s.command("put KEY JSON|FILE", "Create or replace a "+k.name+"; a file has JSON or YAML, and - is standard input",
		k.examples("put KEY '"+k.definition+"'", "put KEY KEY.yaml --revision 7 --reason launch"),
		func(ctx context.Context, c invocation) (err error) {
			req.Key = c.args[0]
			req.Definition = c.args[1]
			if strings.HasPrefix(strings.TrimSpace(req.Definition), "{") {
				return s.printItem(k.put(c.flags, ctx, scoped(s, req)))
			}

			if req.Definition, err = readFile(c.args[1]); err != nil {
				return err
			}

			item, err := k.put(c.flags, ctx, scoped(s, req))
			return s.printItem(item, withFilePosition(c.args[1], err))
		}), req, writeHelp)
}

func (s *scope) get(k kind) *cobra.Command {
	return s.command("get KEY", "Show a "+k.name+" and its definition", k.examples("get KEY"), func(ctx context.Context, c invocation) error {
		item, err := k.get(c.flags, ctx, scoped(s, &pb.GetRequest{Key: c.args[0]}))
		if err := s.printItem(item, err); err != nil || s.Format != "table" {
			return err
		}

		text, err := indentJSON(item.Definition)
		if err == nil {
			_, err = fmt.Fprintf(s.Stdout, "\n%s", text)
		}
		return err
	})
}

func (s *scope) list(k kind) *cobra.Command {
	req := &pb.ListRequest{}
	return bindOptions(s.command("list", "List "+k.name+"s by key", k.examples("list", "list --project shop --text KEY"), func(ctx context.Context, c invocation) error {
		req.Project = s.project
		req.Env = s.env
		resp, err := k.list(c.api, ctx, req)
		if err != nil {
			return err
		}
		return s.Print(resp, withPageHint(itemTable(k.name, resp.Items...), resp.NextPageToken))
	}), req, k.listOptions, pageHelp)
}

func (s *scope) delete(k kind) *cobra.Command {
	req := &pb.DeleteRequest{}
	return bindOptions(s.command("delete KEY", "Delete a "+k.name+"; revert brings it back", k.examples("delete KEY"), func(ctx context.Context, c invocation) error {
		req.Key = c.args[0]
		resp, err := k.delete(c.flags, ctx, scoped(s, req))
		if err != nil {
			return err
		}
		return s.printChanges(resp, false)
	}), req, writeHelp, k.deleteOptions)
}

var liftHelp = cli.Help{"lift": "also delete a killed flag; clients then use their own default"}

func (s *scope) deleteSet() (cmd *cobra.Command) {
	req := &pb.DeleteSetRequest{}
	return bindOptions(s.command("delete-set", "Delete all flags and segments of an environment", "  holdfast flag delete-set --project shop --env pr-1042 --dry-run",
		func(ctx context.Context, c invocation) error {
			if !cmd.Flags().Changed("project") || !cmd.Flags().Changed("env") {
				return cli.UsageErrorf("name the set with both --project and --env")
			}

			resp, err := c.flags.DeleteSet(ctx, scoped(s, req))
			if err != nil {
				return err
			}
			return s.printChanges(resp, req.DryRun)
		}), req, liftHelp, cli.Help{"reason": reasonHelp, "dry_run": dryRunHelp})
}

func (s *scope) history(k kind) *cobra.Command {
	req := &pb.HistoryRequest{}
	short := "Show who changed a " + k.name + ", when, why and how; without KEY, for the whole set"
	return bindOptions(s.command("history [KEY]", short, k.examples("history KEY", "history"), func(ctx context.Context, c invocation) (err error) {
		var resp *pb.HistoryResponse
		if len(c.args) == 0 {
			resp, err = c.api.SetHistory(ctx, &pb.SetHistoryRequest{Project: s.project, Env: s.env, PageSize: req.PageSize, PageToken: req.PageToken})
		} else {
			req.Project = s.project
			req.Env = s.env
			req.Key = c.args[0]
			resp, err = k.history(c.api, ctx, req)
		}

		if err != nil {
			return err
		}

		t := &cli.Table{Header: []string{"revision", "at", "key", "action", "actor", "reason", "difference"}}
		for _, change := range resp.Changes {
			addChange(t, change, fmt.Sprint(change.Revision), cli.FormatTime(change.At), change.Key, change.Action, change.Actor, change.Reason)
		}
		return s.Print(resp, withPageHint(t, resp.NextPageToken))
	}), req, pageHelp)
}

func (s *scope) revert(k kind) *cobra.Command {
	req := &pb.RevertRequest{}
	return bindOptions(s.command("revert KEY", "Write an earlier definition of a "+k.name+" again", k.examples("revert KEY", "revert KEY --to-revision 3"),
		func(ctx context.Context, c invocation) error {
			req.Key = c.args[0]
			return s.printItem(k.revert(c.flags, ctx, scoped(s, req)))
		}), req, writeHelp, cli.Help{"to_revision": "revision to go back to (default: the previous definition)"})
}

func (s *scope) promote() *cobra.Command {
	req := &pb.PromoteRequest{}
	cmd := bindOptions(s.command("promote KEY", "Copy a flag to another environment", "  holdfast flag promote banner --env staging --to-env production --dry-run",
		func(ctx context.Context, c invocation) error {
			req.Key = c.args[0]
			resp, err := c.flags.Promote(ctx, scoped(s, req))
			if err != nil {
				return err
			}
			return s.printChanges(resp, req.DryRun)
		}), req, writeHelp, cli.Help{"to_env": "environment to copy to", "dry_run": dryRunHelp})

	_ = cmd.MarkFlagRequired("to-env") // fails only for an unknown name
	return cmd
}

func (s *scope) explain() *cobra.Command {
	req := &pb.ExplainRequest{}
	return bindOptions(s.command("explain KEY", "Evaluate a flag and show the steps; the exit code is 1 if the evaluation fails",
		`  holdfast flag explain banner --context '{"targetingKey":"ann","plan":"pro"}'
  holdfast flag explain banner --context '{"targetingKey":"ann"}' --at 48h`,
		func(ctx context.Context, c invocation) error {
			req.Project = s.project
			req.Env = s.env
			req.Key = c.args[0]
			resp, err := c.api.Explain(ctx, req)
			if err != nil {
				return err
			}

			t := &cli.Table{Header: []string{"variant", "value", "reason", "revision"}}
			t.Add(resp.Variant, resp.Value, strings.TrimSpace(resp.Reason+" "+resp.ErrorCode), fmt.Sprint(resp.Revision))
			t.Add()

			for _, step := range resp.Steps {
				t.Add(step)
			}

			if err := s.Print(resp, t); err != nil || resp.ErrorCode == "" {
				return err
			}
			return cli.ErrDenied
		}), req, explainHelp)
}

var explainHelp = cli.Help{"context": "attributes, as a JSON object", "at": "evaluate at another time: a duration from now, or RFC 3339"}

func (s *scope) explainAll() *cobra.Command {
	req := &pb.ExplainAllRequest{}
	return bindOptions(s.command("explain-all", "Evaluate all flags and show what decided each", `  holdfast flag explain-all --context '{"targetingKey":"ann"}'`,
		func(ctx context.Context, c invocation) error {
			req.Project = s.project
			req.Env = s.env
			resp, err := c.api.ExplainAll(ctx, req)
			if err != nil {
				return err
			}

			t := &cli.Table{Header: []string{"flag", "variant", "value", "reason", "decided by"}}
			for _, x := range resp.Results {
				t.Add(x.Key, x.Variant, x.Value, strings.TrimSpace(x.Reason+" "+x.ErrorCode), strings.TrimSuffix(fmt.Sprint(x.DecidedBy, " ", x.Position), " 0"))
			}
			return s.Print(resp, withPageHint(t, resp.NextPageToken))
		}), req, explainHelp, pageHelp, cli.Help{"text": flagKind().listOptions["text"]})
}

func (s *scope) copies() *cobra.Command {
	return s.command("copies", "Show which revision each node has, and has sent to SDKs", "  holdfast flag copies --project shop", func(ctx context.Context, c invocation) error {
		resp, err := c.flags.ListCopies(ctx, scoped(s, &pb.ListCopiesRequest{}))
		if err != nil {
			return err
		}

		t := &cli.Table{Header: []string{"node", "watcher", "revision", "note"}}
		for _, n := range resp.Nodes {
			note := fmt.Sprint(n.Watching, " watching")
			if n.Isolated {
				note += ", no leader"
			}

			t.Add(n.Node, "", fmt.Sprint(n.Revision), note)
			for _, w := range n.Watchers {
				if note = "since " + cli.FormatTime(w.StartedAt); w.EndedAt != nil {
					note = "ended " + cli.FormatTime(w.EndedAt)
				}
				t.Add(n.Node, strings.TrimSpace(w.Protocol+" "+w.Client+" "+w.Address), fmt.Sprint(w.Revision), note)
			}
		}

		for _, name := range resp.Silent {
			t.Add(name, "", "", "no response")
		}
		return s.Print(resp, t)
	})
}

func (s *scope) sets() (cmd *cobra.Command) {
	req := &pb.ListSetsRequest{}
	return bindOptions(s.command("sets", "List the environments of all projects, or of --project", "  holdfast flag sets", func(ctx context.Context, c invocation) error {
		if cmd.Flags().Changed("project") {
			req.Project = s.project
		}
		return s.printSets(c.api.ListSets(ctx, req))
	}), req, pageHelp)
}

func (s *scope) split() *cobra.Command {
	req := &pb.SetSplitRequest{}
	return bindOptions(s.command("split flagd-0.19|flagd-0.15|flagd-0.15-in-process", "Choose the percentage split of a project; a change moves people between variants",
		"  holdfast flag split flagd-0.15 --project shop",
		func(ctx context.Context, c invocation) error {
			req.Split = c.args[0]
			resp, err := c.flags.SetSplit(ctx, scoped(s, req))
			if err != nil || len(resp.Sets) > 0 {
				return s.printSets(resp, err)
			}

			t := cli.TextTable(fmt.Sprintf("project %s has no flags yet; they will use %s", s.project, req.Split))
			return s.Print(resp, t)
		}), req, cli.Help{"reason": reasonHelp})
}
