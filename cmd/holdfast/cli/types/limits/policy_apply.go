package limits

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/spf13/cobra"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/yamljson"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

func newPolicyApply(c *cli.CLI) *cobra.Command {
	var file string
	req := &pb.ApplyPoliciesRequest{}
	cmd := &cobra.Command{
		Use:   "apply FILE",
		Short: "Create and change policies to match a YAML file",
		Long: `apply reads policies and their clients from a YAML file, which you can keep under version control. It creates missing
policies, updates those that differ, and prints each change. A second run changes nothing. If FILE is -, the command
reads standard input.

Fields have the names and defaults of the REST API. Policies and clients that are not in the file stay as they are,
unless you use --prune. Policies without clients in the file keep all their clients even then.`,
		Example: `  holdfast policy apply policies.yaml --dry-run
  holdfast policy apply policies.yaml`,
		Args: cli.ArgOrFlag("file"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			text, err := cli.ReadFile(file)
			if err != nil {
				return cli.UsageErrorf("%w", err)
			}

			if req.Policies, err = parsePolicies(text); err != nil {
				return cli.UsageErrorf("%s: %w", file, err)
			}
			if req.Prune && len(req.Policies) == 0 {
				return cli.UsageErrorf("%s has no policies: with --prune, this would delete all policies of the cluster", file)
			}

			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				// The server stops applying changes when its time budget runs out. Repeat the request until all are applied.
				all := &pb.ApplyPoliciesResponse{}
				for more := true; more; {
					resp, err := pb.NewPoliciesClient(cl.Conn()).ApplyPolicies(ctx, req)
					if err != nil {
						return err
					}
					all.Changes = append(all.Changes, resp.Changes...)
					more = resp.Incomplete
				}

				t := &cli.Table{Header: []string{"change", "policy", "detail"}}
				for _, change := range all.Changes {
					t.Add(change.Action, change.Policy, change.Detail)
				}

				if len(all.Changes) == 0 {
					t = cli.TextTable("no changes")
				}
				return c.Print(all, t)
			})
		},
	}

	cmd.Flags().StringVarP(&file, "file", "f", "", "YAML file with policies, or - for standard input")
	cmd.Flags().BoolVar(&req.DryRun, "dry-run", false, "only print what would change")
	cmd.Flags().BoolVar(&req.Prune, "prune", false, "also delete policies and unassign clients that are not in the file")
	_ = cmd.MarkFlagRequired("file")
	return cmd
}

// protojsonErrorPrefix matches the line and column at the start of a protojson error. That position refers to the JSON that
// parsePolicies generates from the YAML, so it would mislead users. The pattern also accepts no-break spaces, which protojson inserts
// at random to discourage parsing its messages.
var protojsonErrorPrefix = regexp.MustCompile(`^proto:[\s\x{a0}]*(syntax error[\s\x{a0}]*)?(\(line \d+:\d+\):[\s\x{a0}]*)?`)

// parsePolicies reads a file of policies. Unknown fields are an error.
func parsePolicies(text []byte) ([]*pb.PolicySpec, error) {
	var file struct{ Policies []map[string]any }
	d := yaml.NewDecoder(strings.NewReader(string(text)))
	d.KnownFields(true)
	if err := d.Decode(&file); err != nil {
		return nil, fmt.Errorf("not a list of policies: %w", err)
	}

	if err := d.Decode(new(yaml.Node)); !errors.Is(err, io.EOF) { // if later documents were ignored, --prune would delete their policies
		return nil, fmt.Errorf("the file has several YAML documents: put all policies into one list, without lines of ---")
	}

	list := make([]*pb.PolicySpec, len(file.Policies))
	for i, fields := range file.Policies {
		list[i] = &pb.PolicySpec{}
		b, err := json.Marshal(fields)
		if err == nil {
			err = protojson.Unmarshal(b, list[i])
		}
		if err != nil {
			return nil, fmt.Errorf("policy %v: %s", fields["name"], protojsonErrorPrefix.ReplaceAllString(err.Error(), ""))
		}
	}

	return list, nil
}

func newPolicyExport(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "export [FILE]", Short: "Write all policies and their clients as a file for apply",
		Example: "  holdfast policy export policies.yaml\n  holdfast policy export -o json", Args: cobra.MaximumNArgs(1),
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			api := pb.NewPoliciesClient(cl.Conn())
			policies, err := allPolicies(ctx, api, &pb.ListPoliciesRequest{})
			if err != nil {
				return err
			}

			export := &pb.ApplyPoliciesRequest{}
			for _, p := range policies {
				spec := specOf(p)
				for token := ""; ; {
					resp, err := api.ListClients(ctx, &pb.ListClientsRequest{PolicyId: p.PolicyId, PageSize: maxPageSize, PageToken: token})
					if err != nil {
						return err
					}

					spec.Clients = append(spec.Clients, resp.Clients...)
					if token = resp.NextPageToken; token == "" {
						break
					}
				}
				export.Policies = append(export.Policies, spec)
			}

			return writePolicies(c, export, append(args, "-")[0])
		}),
	}
}

// specOf converts a policy to the format that apply reads, omitting default values.
func specOf(p *pb.Policy) *pb.PolicySpec {
	s := &pb.PolicySpec{
		Name: p.Name, Algorithm: p.Algorithm, RateLimit: p.RateLimit, TimeWindow: p.TimeWindow, BurstCapacity: p.BurstCapacity, Shadow: p.Shadow,
		Priority: p.Priority, Scope: p.Scope, Resource: p.Resource, Calendar: p.Calendar, TimeZone: p.TimeZone, OnUnavailable: p.OnUnavailable, Description: p.Description,
	}

	if algorithm, _ := limits.ParseAlgorithm(p.Algorithm); p.BurstCapacity == algorithm.DefaultBurst(p.RateLimit) {
		s.BurstCapacity = 0
	}
	if p.Calendar != "" {
		s.TimeWindow = 0
	}
	if !p.Active {
		s.Active = &p.Active
	}
	if p.RolloutPercent < 100 {
		s.RolloutPercent = &p.RolloutPercent
	}

	if p.OnUnavailable == "local" {
		s.OnUnavailable = ""
	}
	return s
}

// writePolicies writes m to path, or to standard output if path is "-". It writes JSON for -o json or a .json file, and YAML
// otherwise.
func writePolicies(c *cli.CLI, m proto.Message, path string) error {
	b, err := protojson.MarshalOptions{UseProtoNames: true, Multiline: true}.Marshal(m)
	if err != nil {
		return fmt.Errorf("encode the policies: %w", err)
	}

	if c.Format == "json" || filepath.Ext(path) == ".json" {
		b = append(b, '\n')
	} else if b, err = yamljson.ToYAML(b); err != nil {
		return fmt.Errorf("encode the policies: %w", err)
	}

	if path != "-" {
		return os.WriteFile(path, b, 0o666)
	}

	_, err = c.Stdout.Write(b)
	return err
}
