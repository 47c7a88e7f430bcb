package sessions

import (
	"time"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newPolicies(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "policies", Short: "List the policies of all session types", Example: "  holdfast session policies\n  holdfast session policies -o yaml",
		Method: sessionsService + "ListPolicies",
		Table:  cli.TableOf(func(resp *pb.ListSessionPoliciesResponse) *cli.Table { return policyTable(resp.Policies...) }),
	})
}

func policyTable(list ...*pb.SessionPolicy) *cli.Table {
	t := &cli.Table{Header: []string{"type", "idle", "absolute", "refresh", "grace", "sessions", "devices", "on limit", "ip binding", "new network", "two networks", "new device", "burst", "on burst", "revision"}}
	durationText := func(seconds float64) string {
		if seconds == 0 {
			return "never"
		}
		return cli.FormatDuration(time.Duration(seconds * float64(time.Second)))
	}

	limitText := func(n uint32) string {
		if n == 0 {
			return "any"
		}
		return formatUint(n)
	}

	for _, p := range list {
		t.Add(p.Type, durationText(p.IdleTimeout), durationText(p.AbsoluteTimeout), durationText(p.RefreshTimeout), durationText(p.RefreshGrace), limitText(p.MaxSessions), limitText(p.MaxDevices), p.OnLimit,
			p.IpBinding, p.OnNetworkChange, p.OnTwoNetworks, p.OnDeviceChange, formatUint(p.Burst), p.OnBurst, formatUint(p.Revision))
	}
	return t
}

func newSetPolicy(c *cli.CLI) *cobra.Command {
	req := &pb.PutSessionPolicyRequest{}
	var idle, absolute, refresh, grace float64
	var maxSessions, maxDevices, burst uint32
	cmd := &cobra.Command{
		Use:   "set-policy TYPE",
		Short: "Change the policy of a session type: web, mobile or api",
		Long: `set-policy changes the settings that are given as flags. Timeouts, limits and IP binding apply to new sessions, unless the
login sets its own. The refresh grace and the actions for risk signals (--on-... and --burst) apply to existing
sessions, too.`,
		Example: `  holdfast session set-policy web --idle-timeout 15m --max-sessions 5 --on-limit evict_oldest
  holdfast session set-policy mobile --on-device-change revoke
  holdfast session set-policy api --ip-binding exact --expected-revision 2`,
		Args: cobra.ExactArgs(1), ValidArgs: []string{"web", "mobile", "api"},
		RunE: func(cmd *cobra.Command, args []string) error {
			if cmd.Flags().Changed("expected-revision") && req.ExpectedRevision == 0 {
				return cli.UsageErrorf("--expected-revision must be at least 1")
			}

			req.Type = args[0]
			req.IdleTimeout, req.AbsoluteTimeout = cli.IfSet(cmd, "idle-timeout", idle), cli.IfSet(cmd, "absolute-timeout", absolute)
			req.RefreshTimeout, req.RefreshGrace = cli.IfSet(cmd, "refresh-timeout", refresh), cli.IfSet(cmd, "refresh-grace", grace)
			req.MaxSessions, req.MaxDevices = cli.IfSet(cmd, "max-sessions", maxSessions), cli.IfSet(cmd, "max-devices", maxDevices)
			req.Burst = cli.IfSet(cmd, "burst", burst)

			table := func(p *pb.SessionPolicy) *cli.Table { return policyTable(p) }
			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.PutPolicy, req, table)
		},
	}

	f := cmd.Flags()
	f.Var((*cli.Seconds)(&idle), "idle-timeout", "end a session that was not used for this long; 0 for never")
	f.Var((*cli.Seconds)(&absolute), "absolute-timeout", "end a session this long after the login")
	f.Var((*cli.Seconds)(&refresh), "refresh-timeout", "how long refresh tokens are valid")
	f.Var((*cli.Seconds)(&grace), "refresh-grace", "how long an exchanged token stays valid for other browser tabs, 10s to 2m")
	f.Uint32Var(&maxSessions, "max-sessions", 0, "maximum number of sessions per user; 0 for the built-in maximum")
	f.Uint32Var(&maxDevices, "max-devices", 0, "maximum number of devices per user; 0 for unlimited")
	f.StringVar(&req.OnLimit, "on-limit", "", "what to do when a login exceeds a maximum: refuse or evict_oldest")
	f.StringVar(&req.IpBinding, "ip-binding", "", "bind sessions to the IP address of their login: off, subnet or exact")
	f.StringVar(&req.OnNetworkChange, "on-network-change", "", "what to do when a session is used from another network: ignore, flag, step_up or revoke")
	f.StringVar(&req.OnTwoNetworks, "on-two-networks", "", "what to do when a session alternates between two networks within ten seconds: ignore, flag, step_up or revoke")
	f.StringVar(&req.OnDeviceChange, "on-device-change", "", "what to do when a session is used on another device: ignore, flag, step_up or revoke")
	f.StringVar(&req.OnBurst, "on-burst", "", "what to do when --burst is exceeded: ignore, flag, step_up or revoke")
	f.Uint32Var(&burst, "burst", 0, "maximum number of validations of a session in ten seconds")
	f.Uint32Var(&req.ExpectedRevision, "expected-revision", 0, "fail if the policy has another revision")
	return cmd
}
