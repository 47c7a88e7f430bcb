// Package limits contains the commands for rate limits and their policies.
package limits

import (
	"cmp"
	"context"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// New returns the limit command.
func New(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "limit",
		Short: "Rate limits: check, status, top, record, reset, replay",
		Example: `  holdfast limit check alice
  holdfast limit check alice --resource /api/orders --weight 3
  holdfast limit status alice
  holdfast limit top
  holdfast limit replay access.log --algorithm token_bucket --rate 60 --window 60 --key ip`,
	}

	cmd.AddCommand(newCheck(c), newStatus(c), newTop(c), newRecord(c), newReset(c), newReplay(c))
	return cmd
}

// addRequestFlags makes cmd fill req, the request to be rate limited, from flags and from the optional CLIENT argument.
func addRequestFlags(cmd *cobra.Command, req *limits.Request) {
	cmd.Args = cobra.MaximumNArgs(1)
	cmd.PreRunE = func(_ *cobra.Command, args []string) error { return applyClientArg(req, args) }

	f := cmd.Flags()
	f.StringVar(&req.APIKey, "api-key", "", "API key of the request")
	f.StringVar(&req.Resource, "resource", "", "requested resource, for example a path")
	f.StringVar(&req.IP, "ip", "", "IP address of the client")
	f.StringVar(&req.Region, "region", "", "region of the client")
	f.StringSliceVar(&req.Policies, "policy", nil, "ids or names of policies to apply instead of the matching ones")
}

// policyArg returns the value of --policy for commands that accept at most one.
func policyArg(req *limits.Request) (string, error) {
	switch len(req.Policies) {
	case 0:
		return "", nil
	case 1:
		return req.Policies[0], nil
	}
	return "", cli.UsageErrorf("--policy %s: name one policy", strings.Join(req.Policies, ","))
}

// applyClientArg sets req.Client from the optional argument. It returns a usage error if req has none of the fields that a limit can
// be keyed by: client, API key, resource, IP address or region.
func applyClientArg(req *limits.Request, args []string) error {
	if len(args) > 0 {
		req.Client = args[0]
	}
	if req.Client == "" && req.APIKey == "" && req.Resource == "" && req.IP == "" && req.Region == "" {
		return cli.UsageErrorf("name a client, or use --api-key, --resource, --ip or --region")
	}
	return nil
}

func newCheck(c *cli.CLI) *cobra.Command {
	var req limits.Request
	var peek, lease bool
	cmd := &cobra.Command{
		Use:   "check [CLIENT]",
		Short: "Check a request against its rate limits; exit code 1 if denied",
		Example: `  holdfast limit check alice
  holdfast limit check alice --weight 5 -o json
  holdfast limit check alice --peek         # check without taking tokens`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			msg := &pb.CheckRequest{
				ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region,
				Weight: &req.Weight, Policies: req.Policies, Async: lease,
			}

			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				limits := pb.NewLimitsClient(cl.Conn())
				decide := limits.Check
				if peek {
					decide = limits.Peek
				}

				resp, err := decide(ctx, msg)
				if err != nil {
					return err
				}
				return printDecision(c, resp)
			})
		},
	}

	addRequestFlags(cmd, &req)
	cmd.Flags().Uint32Var(&req.Weight, "weight", 1, "tokens to take")
	cmd.Flags().BoolVar(&peek, "peek", false, "check without taking tokens")
	cmd.Flags().BoolVar(&lease, "async", false, "decide from tokens that the node has leased, if it has any")
	return cmd
}

func printDecision(c *cli.CLI, resp *pb.CheckResponse) error {
	t := &cli.Table{Header: []string{"decision", "policy", "scope", "remaining", "limit", "reset in", "retry after"}}
	decisionText := func(denied, shadow bool) string {
		switch {
		case denied && shadow:
			return "would deny"
		case denied:
			return "denied"
		}
		return "allowed"
	}

	for _, l := range resp.Limits {
		t.Add(decisionText(l.Denied, l.Shadow), l.PolicyName, l.Scope, strconv.Itoa(int(l.RemainingQuota)), limitText(l.Limit, l.Window, l.Calendar, l.Concurrency),
			cli.FormatTimeUntil(l.ResetTime), retryAfterText(l.RetryAfter))
	}

	if len(resp.Limits) == 0 {
		remaining := "unlimited"
		if resp.RemainingQuota != limits.Unlimited {
			remaining = strconv.Itoa(int(resp.RemainingQuota))
		}

		policy := cmp.Or(resp.PolicyApplied, "(none applies)")
		t.Add(decisionText(!resp.Allowed, false), policy, "", remaining, "", "", retryAfterText(resp.RetryAfter))
	}

	if err := c.Print(resp, t); err != nil {
		return err
	}
	if !resp.Allowed {
		return cli.ErrDenied
	}
	return nil
}

// limitText formats a rate limit for a table, such as "5 per 1m".
func limitText(quota uint32, window float64, calendar string, concurrency bool) string {
	switch {
	case quota == 0:
		return "blocked"
	case concurrency:
		return fmt.Sprintf("%d at once", quota)
	case calendar != "":
		return fmt.Sprintf("%d per calendar %s", quota, calendar)
	}
	return fmt.Sprintf("%d per %s", quota, cli.FormatDuration(time.Duration(window*float64(time.Second))))
}

// retryAfterText formats a retry delay given in seconds. A negative delay means that a retry can never succeed.
func retryAfterText(s float64) string {
	switch {
	case s < 0:
		return "never"
	case s == 0:
		return ""
	}
	return time.Duration(s * float64(time.Second)).Round(time.Millisecond).String()
}

func newStatus(c *cli.CLI) *cobra.Command {
	var req limits.Request
	cmd := &cobra.Command{
		Use:     "status [CLIENT]",
		Short:   "Show the used and the remaining quota of a client",
		Example: "  holdfast limit status alice\n  holdfast limit status alice --policy api -o json",
		RunE: func(cmd *cobra.Command, _ []string) error {
			policy, err := policyArg(&req)
			if err != nil {
				return err
			}

			msg := &pb.LimitStatusRequest{ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, PolicyId: policy}
			return cli.Call(c, cmd, pb.NewLimitsClient, pb.LimitsClient.Status, msg, func(resp *pb.LimitStatusResponse) *cli.Table {
				return statesTable(resp.Policies)
			})
		},
	}

	addRequestFlags(cmd, &req)
	return cmd
}

func statesTable(list []*pb.LimitState) *cli.Table {
	t := &cli.Table{Header: []string{"policy", "id", "scope", "used", "remaining", "limit", "reset in"}}
	for _, l := range list {
		t.Add(l.PolicyName, l.PolicyId, l.Scope, strconv.Itoa(int(l.CurrentUsage)), strconv.Itoa(int(l.RemainingQuota)),
			limitText(l.Limit, l.Window, l.Calendar, l.Concurrency), cli.FormatTimeUntil(l.ResetTime))
	}
	return t
}

func newRecord(c *cli.CLI) *cobra.Command {
	var req limits.Request
	var tokens int32
	cmd := &cobra.Command{
		Use:   "record [CLIENT] --tokens N",
		Short: "Charge tokens that were used without a check, even beyond the limit",
		Example: `  holdfast limit record alice --tokens 250
  holdfast limit record alice --tokens -50     # return tokens`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if tokens == 0 {
				return cli.UsageErrorf("--tokens: give the number of tokens to charge")
			}

			msg := &pb.RecordRequest{
				ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, Policies: req.Policies, Tokens: tokens,
			}
			return cli.Call(c, cmd, pb.NewLimitsClient, pb.LimitsClient.Record, msg, func(resp *pb.RecordResponse) *cli.Table {
				return statesTable(resp.Limits)
			})
		},
	}

	addRequestFlags(cmd, &req)
	cmd.Flags().Int32Var(&tokens, "tokens", 0, "tokens to charge; a negative number returns tokens")
	return cmd
}

func newReset(c *cli.CLI) *cobra.Command {
	var req limits.Request
	cmd := &cobra.Command{
		Use:     "reset [CLIENT]",
		Short:   "Restore the full quota of a client: all its counters, unless flags select some",
		Example: "  holdfast limit reset alice\n  holdfast limit reset alice --policy api",
		RunE: func(cmd *cobra.Command, _ []string) error {
			policy, err := policyArg(&req)
			if err != nil {
				return err
			}

			msg := &pb.LimitResetRequest{ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, PolicyId: policy}
			return cli.Call(c, cmd, pb.NewLimitsClient, pb.LimitsClient.Reset, msg, func(resp *pb.LimitResetResponse) *cli.Table {
				t := &cli.Table{Header: []string{"limits reset"}}
				t.Add(strconv.Itoa(int(resp.Reset_)))
				return t
			})
		},
	}

	addRequestFlags(cmd, &req)
	return cmd
}
