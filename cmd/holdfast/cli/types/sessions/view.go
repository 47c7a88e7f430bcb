package sessions

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newGet(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "get SESSION", Short: "Show a session, or one that ended recently",
		Example: "  holdfast session get ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB -o yaml",
		Method:  sessionsService + "Get", Args: []string{"session_id"}, Table: cli.TableOf(detailsTable),
	})
}

// detailsTable returns a table of the non-empty fields of a session.
func detailsTable(s *pb.Session) *cli.Table {
	t := &cli.Table{}
	t.AddField("session", s.SessionId)
	t.AddField("user", s.UserId)
	t.AddField("type", s.Type)
	t.AddField("state", stateText(s))
	t.AddField("created", cli.FormatTime(s.CreatedAt))
	t.AddField("last seen", cli.FormatTime(s.LastSeenAt))
	t.AddField("expires", cli.FormatTime(s.ExpiresAt))
	t.AddField("refresh expires", cli.FormatTime(s.RefreshExpiresAt))
	t.AddField("ended", cli.FormatTime(s.EndedAt))

	if s.IdleTimeout > 0 {
		t.AddField("idle timeout", cli.FormatDuration(time.Duration(s.IdleTimeout*float64(time.Second))))
	}

	t.AddField("device", structText(s.Device))
	t.AddField("ip", s.Ip)
	t.AddField("other ip", s.OtherIp)
	t.AddField("ip at login", s.LoginIp)
	t.AddField("device at login", structText(s.LoginDevice))
	t.AddField("ip binding", s.IpBinding)

	if s.DeviceBinding {
		t.AddField("device binding", "on")
	}

	t.AddField("login", s.Login)
	t.AddField("service", s.Service)
	t.AddField("impersonator", s.Impersonator)
	if s.AttributesVersion > 0 {
		t.AddField("attributes", fmt.Sprintf("%s (version %d)", structText(s.Attributes), s.AttributesVersion))
	}
	return t
}

// stateText returns the state of a session. For an ended session, this includes the reason.
func stateText(s *pb.Session) string {
	switch {
	case s.Ended != "":
		return "ended: " + s.Ended
	case s.StepUpRequired:
		return "step-up required"
	case s.Flagged:
		return "flagged"
	}
	return "active"
}

// structText formats an object in one line: name=value name=value.
func structText(s *structpb.Struct) string {
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(s.GetFields())) {
		value := s.Fields[name]
		text := value.GetStringValue()
		if _, isText := value.Kind.(*structpb.Value_StringValue); !isText {
			text = protojson.MarshalOptions{}.Format(value)
		}
		parts = append(parts, name+"="+text)
	}
	return strings.Join(parts, " ")
}

func newList(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "list USER", Short: "List the active sessions of a user", Example: "  holdfast session list ann",
		Method: sessionsService + "List", Args: []string{"user_id"}, Table: cli.TableOf(listTable),
	})
}

func listTable(resp *pb.ListSessionsResponse) *cli.Table {
	t := &cli.Table{Header: []string{"session", "type", "state", "device", "ip", "created", "last seen", "expires in"}}
	for _, session := range resp.Sessions {
		t.Add(session.SessionId, session.Type, stateText(session), structText(session.Device), session.Ip, cli.FormatTime(session.CreatedAt), cli.FormatTime(session.LastSeenAt), cli.FormatTimeUntil(session.ExpiresAt))
	}
	return t
}

func newHistory(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "history USER", Short: "List the ended sessions of a user and the reasons, up to 100 from the last 30 days",
		Example: "  holdfast session history ann",
		Method:  sessionsService + "History", Args: []string{"user_id"}, Table: cli.TableOf(historyTable),
	})
}

func historyTable(resp *pb.ListSessionsResponse) *cli.Table {
	t := &cli.Table{Header: []string{"session", "type", "ended", "why", "device", "ip", "created", "last seen"}}
	for _, session := range resp.Sessions {
		t.Add(session.SessionId, session.Type, cli.FormatTime(session.EndedAt), session.Ended, structText(session.Device), session.Ip, cli.FormatTime(session.CreatedAt), cli.FormatTime(session.LastSeenAt))
	}
	return t
}

func newAttributes(c *cli.CLI) *cobra.Command {
	req := &pb.SetAttributesRequest{}
	var set []string
	var version uint32
	cmd := &cobra.Command{
		Use:   "attributes SESSION",
		Short: "Show or change the attributes of a session",
		Long: `Without --set and --remove, attributes shows the attributes of a session. With them, it changes only the named attributes.
With --version, the change fails if the attributes have changed since that version.`,
		Example: `  holdfast session attributes ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB
  holdfast session attributes ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB --set plan=pro --set seats=5 --remove trial
  holdfast session attributes ses_oTYZ4Rl2yr5Ojd3HkxCyVAAAAAAAAFAB --set 'tags=["a","b"]' --version 3`,
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			req.SessionId = args[0]
			if req.Set, err = parsePairs("set", set, true); err != nil {
				return err
			}
			req.Version = cli.IfSet(cmd, "version", version)

			show := len(set)+len(req.Remove) == 0
			if show && req.Version != nil {
				return cli.UsageErrorf("--version needs --set or --remove")
			}

			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				s := pb.NewSessionsClient(cl.Conn())
				var resp *pb.SetAttributesResponse
				if show {
					session, err := s.Get(ctx, &pb.GetSessionRequest{SessionId: args[0]})
					if err != nil {
						return err
					}
					resp = &pb.SetAttributesResponse{Version: session.AttributesVersion, Attributes: session.Attributes}
				} else if resp, err = s.SetAttributes(ctx, req); err != nil {
					return err
				}
				return c.Print(resp, attributesTable(resp))
			})
		},
	}

	f := cmd.Flags()
	f.StringArrayVar(&set, "set", nil, "NAME=VALUE to store; a value that is not JSON is stored as text")
	f.StringSliceVar(&req.Remove, "remove", nil, "names of attributes to remove")
	f.Uint32Var(&version, "version", 0, "fail if the attributes no longer have this version")
	return cmd
}

func attributesTable(resp *pb.SetAttributesResponse) *cli.Table {
	t := &cli.Table{Header: []string{"attribute", "value"}}
	fields := resp.Attributes.GetFields()
	for _, name := range slices.Sorted(maps.Keys(fields)) {
		t.Add(name, protojson.MarshalOptions{}.Format(fields[name]))
	}

	t.Add()
	t.Add("version " + formatUint(resp.Version))
	return t
}

func newStats(c *cli.CLI) *cobra.Command {
	return c.Command(cli.RPCCommand{
		Use: "stats", Short: "Count active sessions by type and ended sessions by reason",
		Example: "  holdfast session stats\n  holdfast session stats -o json",
		Method:  sessionsService + "Stats", Table: cli.TableOf(statsTable),
	})
}

func statsTable(resp *pb.SessionStats) *cli.Table {
	t := &cli.Table{Header: []string{"type", "active", "created"}}
	for _, kind := range slices.Sorted(maps.Keys(resp.Active)) {
		t.Add(kind, formatCount(resp.Active[kind]), formatCount(resp.Created[kind]))
	}

	t.Add()
	t.Add("ENDED", "SESSIONS")

	for _, reason := range slices.Sorted(maps.Keys(resp.Ended)) {
		t.Add(reason, formatCount(resp.Ended[reason]))
	}
	return t
}

func formatCount(n float64) string { return fmt.Sprintf("%.0f", n) }
