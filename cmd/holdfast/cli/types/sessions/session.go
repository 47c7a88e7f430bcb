// Package sessions contains the commands for sessions.
package sessions

import (
	"context"
	"encoding/json"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
)

const sessionsService = "holdfast.v1.Sessions/"

// New returns the session command.
func New(c *cli.CLI) *cobra.Command {
	cmd := &cobra.Command{
		Use:   "session",
		Short: "Sessions: create, validate, refresh, logout, list, revoke, watch",
		Long: `session manages the sessions of logged-in users. create, refresh and rotate print new tokens; a token cannot be shown
again later. Commands with a token argument read the token from standard input if the argument is -. This keeps it out of
the shell history and the process list.`,
		Example: `  holdfast session create ann --device os=iOS --ip 192.0.2.7 --remember-me
  holdfast session validate -                 # read the token from standard input
  holdfast session list ann
  holdfast session revoke-user ann
  holdfast session sweep --type web --created-before 24h --dry-run`,
	}

	cmd.AddCommand(newCreate(c), newValidate(c), newRefresh(c), newRotate(c), newLogout(c),
		newGet(c), newList(c), newHistory(c), newAttributes(c), newRevoke(c),
		newRevokeUser(c), newEraseUser(c), newClearFlag(c), newSearch(c), newSweep(c), newStats(c), newPolicies(c), newSetPolicy(c), newWatch(c),
		newRiskSignals(c), newRequireStepUp(c), newKeys(c), newReceiver(c))
	return cmd
}

// maxTokenBytes bounds the read from standard input. Every token is shorter.
const maxTokenBytes = 4 << 10

// tokenArg returns the token in an argument, or from standard input if the argument is -.
func tokenArg(arg string) (string, error) {
	if arg != "-" {
		return arg, nil
	}

	text, err := io.ReadAll(io.LimitReader(os.Stdin, maxTokenBytes))
	if err != nil {
		return "", cli.UsageErrorf("read the token from standard input: %w", err)
	}

	token := strings.TrimSpace(string(text))
	if token == "" {
		return "", cli.UsageErrorf("no token on standard input")
	}
	return token, nil
}

// parsePairs parses NAME=VALUE arguments. If typed is true, values that are valid JSON are decoded; otherwise all values are strings.
func parsePairs(flag string, list []string, typed bool) (*structpb.Struct, error) {
	if len(list) == 0 {
		return nil, nil
	}

	all := make(map[string]any, len(list))
	for _, pair := range list {
		name, value, ok := strings.Cut(pair, "=")
		if !ok || name == "" {
			return nil, cli.UsageErrorf("--%s %q: use NAME=VALUE", flag, pair)
		}

		all[name] = value
		if typed {
			all[name] = typedValue(value)
		}
	}

	s, err := structpb.NewStruct(all)
	if err == nil {
		err = exact.Check(all)
	}
	if err != nil {
		return nil, cli.UsageErrorf("--%s: %w", flag, err)
	}
	return s, nil
}

// typedValue returns the decoded value if text is valid JSON, and otherwise text itself.
func typedValue(text string) any {
	d := json.NewDecoder(strings.NewReader(text))
	d.UseNumber()

	var v any
	if err := d.Decode(&v); err != nil || d.InputOffset() != int64(len(text)) {
		return text
	}
	return v
}

func newCreate(c *cli.CLI) *cobra.Command {
	req := &pb.CreateSessionRequest{}
	var device, attributes []string

	var idle, absolute, refresh float64
	var sessions, devices uint32
	cmd := &cobra.Command{
		Use:   "create USER",
		Short: "Create a session and print its tokens",
		Example: `  holdfast session create ann --device os=iOS --ip 192.0.2.7
  holdfast session create ann --type mobile --remember-me --attribute plan=pro --attribute seats=5
  holdfast session create ann --max-sessions 3 --on-limit evict_oldest
  holdfast session create ann --idle-timeout 5m --absolute-timeout 1h -o json`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			req.UserId = args[0]
			req.IdleTimeout, req.AbsoluteTimeout = cli.IfSet(cmd, "idle-timeout", idle), cli.IfSet(cmd, "absolute-timeout", absolute)
			req.RefreshTimeout = cli.IfSet(cmd, "refresh-timeout", refresh)
			req.MaxSessions, req.MaxDevices = cli.IfSet(cmd, "max-sessions", sessions), cli.IfSet(cmd, "max-devices", devices)

			if req.Device, err = parsePairs("device", device, false); err != nil {
				return err
			}
			if req.Attributes, err = parsePairs("attribute", attributes, true); err != nil {
				return err
			}

			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.Create, req, tokensTable)
		},
	}

	f := cmd.Flags()
	f.StringVar(&req.Type, "type", "web", "web, mobile or api; each type has defaults, see holdfast session policies")
	f.StringArrayVar(&device, "device", nil, "NAME=VALUE that describes the device; fingerprint or id identifies it")
	f.StringVar(&req.Ip, "ip", "", "IP address of the login")
	f.BoolVar(&req.RememberMe, "remember-me", false, "also create a refresh token")
	f.Var((*cli.Seconds)(&idle), "idle-timeout", "end the session if it was not used for this long; 0 for never (default: the type's)")
	f.Var((*cli.Seconds)(&absolute), "absolute-timeout", "end the session after this time, even if it is in use (default: the type's)")
	f.Var((*cli.Seconds)(&refresh), "refresh-timeout", "how long the refresh token is valid (default: the type's)")
	f.StringArrayVar(&attributes, "attribute", nil, "NAME=VALUE to store with the session; a value that is not JSON is stored as text")
	f.StringVar(&req.IpBinding, "ip-binding", "", "bind the session to --ip: off, subnet or exact (default: the type's)")
	f.BoolVar(&req.DeviceBinding, "device-binding", false, "the session is only valid on its device")
	f.StringVar(&req.Login, "login", "", "name of the login, shared by its sessions at several services (single sign-on)")
	f.StringVar(&req.Service, "service", "", "service that this session belongs to")
	f.StringVar(&req.Impersonator, "impersonator", "", "name of the employee who acts as the user")
	f.Uint32Var(&sessions, "max-sessions", 0, "maximum number of sessions of the user, including this one; 0 for the built-in maximum (default: the type's)")
	f.Uint32Var(&devices, "max-devices", 0, "maximum number of devices of the user, including this one; 0 for unlimited (default: the type's)")
	f.StringVar(&req.OnLimit, "on-limit", "", "what to do when the login exceeds a maximum: refuse or evict_oldest (default: the type's)")
	return cmd
}

// tokensTable shows newly issued tokens. It is the only table that is allowed to contain a token.
func tokensTable(resp *pb.SessionTokens) *cli.Table {
	t := &cli.Table{}
	t.Add("session", resp.SessionId)
	t.Add("token", resp.Token)
	t.Add("expires", cli.FormatTime(resp.ExpiresAt))

	if resp.RefreshToken != nil {
		t.Add("refresh token", resp.GetRefreshToken())
		t.Add("refresh expires", cli.FormatTime(resp.RefreshExpiresAt))
	}

	if resp.Evicted > 0 {
		t.Add("evicted sessions", formatUint(resp.Evicted))
	}
	return t
}

func newValidate(c *cli.CLI) *cobra.Command {
	req := &pb.ValidateSessionRequest{}
	cmd := &cobra.Command{
		Use:   "validate TOKEN",
		Short: "Check an access token and show its session; exit code 1 if it is not valid",
		Example: `  holdfast session validate - < token.txt
  holdfast session validate - --ip 192.0.2.7 --device os=iOS -o json`,
		Args: cobra.ExactArgs(1),
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			resp, err := pb.NewSessionsClient(cl.Conn()).Validate(ctx, req)
			if err != nil {
				return err
			}
			return printValidation(c, resp)
		}),
	}

	addTokenInput(cmd, &req.Token, &req.Ip, &req.Device)
	return cmd
}

// addTokenInput makes cmd read a token from its argument, and adds the flags that say where the token was presented.
func addTokenInput(cmd *cobra.Command, token, ip *string, device **structpb.Struct) {
	cmd.Flags().StringVar(ip, "ip", "", "IP address from which the token was presented")
	pairs := cmd.Flags().StringArray("device", nil, "NAME=VALUE of the device on which it was presented")

	cmd.PreRunE = func(_ *cobra.Command, args []string) (err error) {
		if *token, err = tokenArg(args[0]); err != nil {
			return err
		}
		*device, err = parsePairs("device", *pairs, false)
		return err
	}
}

func printValidation(c *cli.CLI, resp *pb.ValidateSessionResponse) error {
	t := &cli.Table{Header: []string{"verdict", "user", "type", "session", "last seen", "expires in"}}
	verdict := "valid"
	if !resp.Valid {
		verdict = "rejected: " + resp.Reason
	}

	if s := resp.Session; s != nil {
		if s.Ended != "" {
			verdict += ", " + s.Ended
		}
		t.Add(verdict, s.UserId, s.Type, s.SessionId, cli.FormatTime(s.LastSeenAt), cli.FormatTimeUntil(s.ExpiresAt))
	} else {
		t.Add(verdict)
	}

	if err := c.Print(resp, t); err != nil {
		return err
	}
	if !resp.Valid {
		return cli.ErrDenied
	}
	return nil
}

func newRefresh(c *cli.CLI) *cobra.Command {
	req := &pb.RefreshSessionRequest{}
	cmd := &cobra.Command{
		Use: "refresh REFRESH_TOKEN", Short: "Exchange a refresh token for a new pair of tokens",
		Long: `refresh exchanges a refresh token for new tokens. The old refresh token stays valid for the refresh grace of the session's
type (10 seconds by default), because other browser tabs may still use it. If it is used after that, it was probably
stolen, and the session ends.`,
		Example: "  holdfast session refresh - < refresh-token.txt", Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.Refresh, req, tokensTable)
		},
	}

	addTokenInput(cmd, &req.RefreshToken, &req.Ip, &req.Device)
	return cmd
}

func newRotate(c *cli.CLI) *cobra.Command {
	req := &pb.RotateSessionRequest{}
	cmd := &cobra.Command{
		Use: "rotate TOKEN [REFRESH_TOKEN]", Short: "Replace all tokens of a session at once, for example when privileges change",
		Long: `rotate invalidates all tokens of a session and prints a new access token. It prints a new refresh token only in exchange
for the current one. Without REFRESH_TOKEN, the session ends when the new access token expires. If TOKEN is -, standard input
has the access token, optionally followed by the refresh token on a second line.`,
		Example: `  holdfast session rotate - < tokens.txt
  holdfast session rotate - --step-up-done --ip 192.0.2.7 --device id=laptop`,
		Args: cobra.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if lines := strings.Fields(req.Token); len(lines) == 2 {
				req.Token = lines[0]
				req.RefreshToken = lines[1]
			}

			if len(args) == 2 {
				if req.RefreshToken, err = tokenArg(args[1]); err != nil {
					return err
				}
			}
			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.Rotate, req, tokensTable)
		},
	}

	cmd.Flags().BoolVar(&req.StepUpDone, "step-up-done", false, "the user has authenticated again: clear the session's flag, and adopt --ip and --device")
	addTokenInput(cmd, &req.Token, &req.Ip, &req.Device)
	return cmd
}

func newLogout(c *cli.CLI) *cobra.Command {
	req := &pb.LogoutRequest{}
	cmd := &cobra.Command{
		Use: "logout TOKEN", Short: "Revoke a session with any access or refresh token that it has issued",
		Example: `  holdfast session logout - < token.txt
  holdfast session logout - --everywhere`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if req.Token, err = tokenArg(args[0]); err != nil {
				return err
			}
			return cli.Call(c, cmd, pb.NewSessionsClient, pb.SessionsClient.Logout, req, revokedTable)
		},
	}

	cmd.Flags().BoolVar(&req.WholeLogin, "whole-login", false, "also end the sessions of the same login at other services")
	cmd.Flags().BoolVar(&req.Everywhere, "everywhere", false, "also end all other sessions of the user")
	return cmd
}
