package limits

import (
	"context"
	"fmt"
	"strconv"
	"strings"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

const policiesService = "holdfast.v1.Policies/"

// NewPolicy returns the policy command.
func NewPolicy(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "policy",
		Short: "Rate-limit policies: create, get, list, update, delete, assign, apply, import",
		Example: `  holdfast policy create api --rate 100 --window 1m
  holdfast policy assign api alice bob
  holdfast policy assign api '*'                  # every client
  holdfast policy update api --rate 200
  holdfast policy apply -f policies.yaml
  holdfast policy history api`,
	}

	cmd.AddCommand(newPolicyCreate(c), newPolicyGet(c), newPolicyList(c), newPolicyUpdate(c), newPolicyDelete(c),
		newPolicyAssign(c), newPolicyUnassign(c), newPolicyClients(c), newPolicyHistory(c), newPolicyApply(c), newPolicyExport(c), newPolicyImport(c), newPolicyDomains(c), newPolicyDeleteDomain(c))
	return cmd
}

// addPolicyFlags adds the flags that set the fields of p.
func addPolicyFlags(cmd *cobra.Command, p *pb.CreatePolicyRequest) {
	f := cmd.Flags()
	f.StringVar(&p.Name, "name", "", "unique name")
	f.StringVar(&p.Algorithm, "algorithm", "token_bucket", strings.Join(limits.Algorithms(), ", "))
	f.Uint32Var(&p.RateLimit, "rate", 0, "tokens per window; for concurrency, the number of concurrent requests")
	f.Var((*cli.Seconds)(&p.TimeWindow), "window", "length of the window; for concurrency, the time after which an unreleased slot becomes free")
	f.Uint32Var(&p.BurstCapacity, "burst", 0, "tokens that can be taken at once, for token_bucket (default: the rate) and leaky_bucket (default: 1)")
	f.StringVar(&p.Scope, "scope", "", "what has its own quota: client (default), api_key, ip, region, resource, or several joined with +")
	f.StringVar(&p.Resource, "resource", "", `resource that the policy applies to: an exact name, or a prefix followed by "*" (default: all)`)
	f.StringVar(&p.Calendar, "calendar", "", "for fixed_window, instead of --window: minute, hour, day, week, month or year")
	f.StringVar(&p.TimeZone, "time-zone", "", "time zone of --calendar, such as Europe/Zurich (default UTC)")
	f.StringVar(&p.OnUnavailable, "on-unavailable", "", "how SDKs decide lease-based checks while the cluster is unreachable: allow, deny or local (default local)")
	f.StringVar(&p.Description, "description", "", "free text")
	p.RolloutPercent = f.Uint32("rollout", 100, "percentage of clients that the policy applies to")
	f.Int32Var(&p.Priority, "priority", 0, "of several policies with the same scope, those with the highest priority apply")
	p.Active = f.Bool("active", true, "apply the policy")
	f.BoolVar(&p.Shadow, "shadow", false, "count and report requests, but never deny them")
	_ = cmd.RegisterFlagCompletionFunc("algorithm", cobra.FixedCompletions(limits.Algorithms(), cobra.ShellCompDirectiveNoFileComp))
}

func newPolicyCreate(c *cli.CLI) *cobra.Command {
	req := &pb.CreatePolicyRequest{}
	cmd := &cobra.Command{
		Use:   "create NAME --rate N --window DURATION",
		Short: "Create a policy",
		Example: `  holdfast policy create api --rate 100 --window 1m
  holdfast policy create login --algorithm sliding_log --rate 5 --window 5m --scope ip
  holdfast policy create quota --algorithm fixed_window --rate 100000 --calendar month`,
		Args: cli.ArgOrFlag("name"),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.CreatePolicy, req, policyTable)
		},
	}

	addPolicyFlags(cmd, req)
	_ = cmd.MarkFlagRequired("name")
	_ = cmd.MarkFlagRequired("rate")
	return cmd
}

func policyTable(p *pb.Policy) *cli.Table { return policiesTable([]*pb.Policy{p}) }

func policiesTable(list []*pb.Policy) *cli.Table {
	t := &cli.Table{Header: []string{"id", "name", "algorithm", "limit", "burst", "scope", "resource", "state", "revision"}}
	for _, p := range list {
		limit := limitText(p.RateLimit, p.TimeWindow, p.Calendar, p.Algorithm == "concurrency")

		state := "active"
		switch {
		case !p.Active:
			state = "off"
		case p.Shadow:
			state = "shadow"
		case p.RolloutPercent < 100:
			state = strconv.Itoa(int(p.RolloutPercent)) + " %"
		}

		burst := ""
		if p.BurstCapacity > 0 {
			burst = strconv.Itoa(int(p.BurstCapacity))
		}
		t.Add(p.PolicyId, p.Name, p.Algorithm, limit, burst, p.Scope, p.Resource, state, strconv.Itoa(int(p.Revision)))
	}

	return t
}

func newPolicyGet(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "get POLICY", Short: "Show a policy, by id or name", Example: "  holdfast policy get api -o yaml",
		Method: policiesService + "GetPolicy", Args: []string{"policy_id"}, Table: cli.TableOf(policyTable),
	})
}

func newPolicyList(c *cli.CLI) *cobra.Command {
	req := &pb.ListPoliciesRequest{}
	cmd := &cobra.Command{
		Use: "list", Short: "List all policies", Example: "  holdfast policy list", Args: cobra.NoArgs,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			list, err := allPolicies(ctx, pb.NewPoliciesClient(cl.Conn()), req)
			if err != nil {
				return err
			}
			return c.Print(&pb.ListPoliciesResponse{Policies: list}, policiesTable(list))
		}),
	}

	cmd.Flags().StringVar(&req.Contains, "text", "", "only policies whose name contains this text")
	cli.AliasFlags(cmd, map[string]string{"contains": "text"})
	cmd.Flags().StringVar(&req.Scope, "scope", "", "only policies with this scope")
	cmd.Flags().StringVar(&req.Algorithm, "algorithm", "", "only policies with this algorithm")
	return cmd
}

// allPolicies reads all pages of a policy list. It overwrites the paging fields of req.
func allPolicies(ctx context.Context, api pb.PoliciesClient, req *pb.ListPoliciesRequest) (list []*pb.Policy, err error) {
	for token := ""; ; {
		req.PageSize = maxPageSize
		req.PageToken = token
		resp, err := api.ListPolicies(ctx, req)
		if err != nil {
			return nil, err
		}

		list = append(list, resp.Policies...)
		if token = resp.NextPageToken; token == "" {
			return list, nil
		}
	}
}

func newPolicyUpdate(c *cli.CLI) *cobra.Command {
	var p pb.CreatePolicyRequest
	var revision uint32
	cmd := &cobra.Command{
		Use: "update POLICY", Short: "Change a policy; fields without a flag stay as they are",
		Example: "  holdfast policy update api --rate 200\n  holdfast policy update api --active=false", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &pb.UpdatePolicyRequest{PolicyId: args[0], ExpectedRevision: revision}
			if cmd.Flags().Changed("expected-revision") && revision == 0 {
				return cli.UsageErrorf("--expected-revision must be at least 1, the revision of a new policy")
			}

			req.Name = cli.IfSet(cmd, "name", p.Name)
			req.Algorithm = cli.IfSet(cmd, "algorithm", p.Algorithm)
			req.RateLimit = cli.IfSet(cmd, "rate", p.RateLimit)
			req.TimeWindow = cli.IfSet(cmd, "window", p.TimeWindow)
			req.BurstCapacity = cli.IfSet(cmd, "burst", p.BurstCapacity)
			req.Scope = cli.IfSet(cmd, "scope", p.Scope)
			req.Resource = cli.IfSet(cmd, "resource", p.Resource)
			req.Calendar = cli.IfSet(cmd, "calendar", p.Calendar)
			req.TimeZone = cli.IfSet(cmd, "time-zone", p.TimeZone)
			req.OnUnavailable = cli.IfSet(cmd, "on-unavailable", p.OnUnavailable)
			req.Description = cli.IfSet(cmd, "description", p.Description)
			req.RolloutPercent = cli.IfSet(cmd, "rollout", *p.RolloutPercent)
			req.Priority = cli.IfSet(cmd, "priority", p.Priority)
			req.Active = cli.IfSet(cmd, "active", *p.Active)
			req.Shadow = cli.IfSet(cmd, "shadow", p.Shadow)

			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.UpdatePolicy, req, policyTable)
		},
	}

	addPolicyFlags(cmd, &p)
	cmd.Flags().Uint32Var(&revision, "expected-revision", 0, "fail if the policy has another revision")
	cli.AllowEmpty(cmd, "scope", "resource", "calendar", "time-zone", "on-unavailable")
	return cmd
}

func newPolicyDelete(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "delete POLICY", Short: "Delete a policy and its assignments", Example: "  holdfast policy delete api",
		Method: policiesService + "DeletePolicy", Args: []string{"policy_id"},
	})
}

func newPolicyAssign(c *cli.CLI) *cobra.Command {
	var rate, burst uint32
	var priority int32
	var field, from, to string
	var block, unlimited bool
	cmd := &cobra.Command{
		Use: "assign POLICY CLIENT...", Short: `Assign clients to a policy; "*" stands for all clients`,
		Example: `  holdfast policy assign api '*'
  holdfast policy assign api alice bob --rate 500 --burst 50
  holdfast policy assign api mallory --block
  holdfast policy assign per-key alice --field client --rate 500`, Args: cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &pb.AssignClientsRequest{PolicyId: args[0], ClientIds: args[1:], Field: field, Blocked: block, Unlimited: unlimited}
			req.OverrideRateLimit = cli.IfSet(cmd, "rate", rate)
			req.OverrideBurstCapacity = cli.IfSet(cmd, "burst", burst)
			req.Priority = cli.IfSet(cmd, "priority", priority)

			var err error
			if req.EffectiveFrom, err = cli.ParseTimeFlag("from", from, false); err != nil {
				return err
			}

			if req.EffectiveTo, err = cli.ParseTimeFlag("to", to, false); err != nil {
				return err
			}

			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.AssignClients, req, func(resp *pb.AssignClientsResponse) *cli.Table {
				return cli.TextTable("assigned " + strconv.Itoa(int(resp.Assigned)) + " to " + args[0])
			})
		},
	}

	cmd.Flags().StringVar(&field, "field", "", "what the names are: client, api_key, region or resource (default: what the policy counts by)")
	cmd.Flags().Uint32Var(&rate, "rate", 0, "rate for these clients (default: the policy's)")
	cmd.Flags().Uint32Var(&burst, "burst", 0, "burst for these clients (default: the policy's)")
	cmd.Flags().BoolVar(&block, "block", false, "deny every request of these clients to which the policy applies")
	cmd.Flags().BoolVar(&unlimited, "unlimited", false, "do not apply this policy's limit to these clients")
	cmd.Flags().Int32Var(&priority, "priority", 0, "priority for these clients (default: the policy's)")
	cmd.Flags().StringVar(&from, "from", "", "start of the assignment: a time, a date, or a duration from now (default: now)")
	cmd.Flags().StringVar(&to, "to", "", "end of the assignment (default: never)")
	return cmd
}

func newPolicyUnassign(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "unassign POLICY CLIENT...", Short: "Remove clients from a policy", Example: "  holdfast policy unassign api alice", Args: cobra.MinimumNArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			req := &pb.UnassignClientsRequest{PolicyId: args[0], ClientIds: args[1:]}
			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.UnassignClients, req, func(resp *pb.UnassignClientsResponse) *cli.Table {
				return cli.TextTable("unassigned " + strconv.Itoa(int(resp.Unassigned)) + " from " + args[0])
			})
		},
	}
}

// maxPageSize is the largest page size that a node accepts.
const maxPageSize = 1000

func newPolicyClients(c *cli.CLI) *cobra.Command {
	req := &pb.ListClientsRequest{}
	cmd := &cobra.Command{
		Use: "clients POLICY", Short: "List the clients assigned to a policy", Example: "  holdfast policy clients api --page-size 1000", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if req.PageSize < 1 || req.PageSize > maxPageSize {
				return cli.UsageErrorf("--page-size must be 1 to %d", maxPageSize)
			}

			req.PolicyId = args[0]
			return cli.Call(c, cmd, pb.NewPoliciesClient, pb.PoliciesClient.ListClients, req, clientsTable)
		},
	}

	cmd.Flags().Uint32Var(&req.PageSize, "page-size", 100, "number of clients to read before filters apply, up to 1000")
	cmd.Flags().StringVar(&req.Contains, "text", "", "only clients whose id contains this text")
	cmd.Flags().BoolVar(&req.Blocked, "blocked", false, "only blocked clients")
	cmd.Flags().BoolVar(&req.Unlimited, "unlimited", false, "only unlimited clients")
	cmd.Flags().StringVar(&req.PageToken, "page-token", "", "continue an earlier list")
	cli.AliasFlags(cmd, map[string]string{"size": "page-size", "after": "page-token", "contains": "text"})
	return cmd
}

func clientsTable(resp *pb.ListClientsResponse) *cli.Table {
	t := &cli.Table{Header: []string{"client", "rate", "burst", "priority", "from", "to", "field"}}
	for _, a := range resp.Clients {
		rate := optionalText(a.OverrideRateLimit)
		switch {
		case a.Blocked:
			rate = "blocked"
		case a.Unlimited:
			rate = "unlimited"
		}
		t.Add(a.ClientId, rate, optionalText(a.OverrideBurstCapacity), optionalText(a.Priority), cli.FormatTime(a.EffectiveFrom), cli.FormatTime(a.EffectiveTo), a.Field)
	}

	t.AddNextPageHint(resp.NextPageToken)
	if resp.NextPageToken != "" && resp.Total != nil {
		t.Add(fmt.Sprintf("%d clients in total", *resp.Total))
	}
	return t
}

// optionalText formats an optional number, or returns "" if it is unset.
func optionalText[T uint32 | int32](v *T) string {
	if v == nil {
		return ""
	}
	return strconv.Itoa(int(*v))
}

func newPolicyHistory(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "history POLICY", Short: "Show who changed a policy, and when", Example: "  holdfast policy history api",
		Method: policiesService + "PolicyHistory", Args: []string{"policy_id"}, Table: cli.TableOf(historyTable),
	})
}

func historyTable(resp *pb.PolicyHistoryResponse) *cli.Table {
	t := &cli.Table{Header: []string{"at", "action", "revision", "actor", "detail"}}
	for _, h := range resp.Changes {
		t.Add(cli.FormatTime(h.At), h.Action, strconv.Itoa(int(h.Revision)), h.Actor, h.Detail)
	}
	return t
}
