// Package notifications implements the "holdfast notify" commands.
package notifications

import (
	"fmt"
	"maps"
	"strings"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

const service = "holdfast.notifications.v1.Notifications/"

var paging = cli.Help{"page_size": "entries per page (default 100)", "page_token": "continue an earlier list"}

// withPaging adds the flags for paging to flags.
func withPaging(flags cli.Help) cli.Help {
	maps.Copy(flags, paging)
	return flags
}

// New returns the "notify" command.
func New(c *cli.CLI) *cobra.Command {
	job := []string{"job_id"}
	user := []string{"user_id"}
	cmd := c.CommandGroup("notify", "Send notifications by push, e-mail, SMS, voice, inbox and webhook",
		cli.RPCCommand{
			Use: "status JOB", Short: "Show the progress of a job", Example: "  holdfast notify status 6f1c0d2a9b7e4c3d8a5b1e0f2d4c6a8b",
			Method: service + "Status", Args: job, Table: statusTable,
		},
		cli.RPCCommand{
			Use: "cancel JOB", Short: "Cancel a job; messages already in flight still arrive", Example: "  holdfast notify cancel 6f1c0d2a9b7e4c3d8a5b1e0f2d4c6a8b",
			Method: service + "CancelNotifications", Args: job, Table: statusTable,
		},
		cli.RPCCommand{
			Use: "recipients JOB", Short: "List the recipients of a job, with their outcomes",
			Example: "  holdfast notify recipients 6f1c0d2a9b7e4c3d8a5b1e0f2d4c6a8b --outcome failed",
			Method:  service + "ListRecipients", Args: job, Table: recipientsTable,
			Flags: withPaging(cli.Help{"outcome": "only pending, sent, failed, skipped or unknown deliveries", "channel": "only this channel"}),
		},
		cli.RPCCommand{
			Use: "jobs", Short: "List recurring jobs and multi-user jobs that are still fanning out", Example: "  holdfast notify jobs",
			Method: service + "ListOpenJobs", Columns: []string{"job_id", "template_id", "status", "cron", "next_run_at"}, Flags: paging,
		},
		cli.RPCCommand{
			Use: "log USER", Short: "Show what happened to a user's notifications, and why", Example: "  holdfast notify log ann",
			Method: service + "Log", Args: user, Table: logTable, Flags: paging,
		},
		cli.RPCCommand{
			Use: "inbox USER", Short: "Show a user's inbox", Example: "  holdfast notify inbox ann",
			Method: service + "GetInbox", Args: user, Columns: []string{"id", "created_at", "read", "title", "body", "link"},
			Flags: withPaging(cli.Help{"unread": "only items that are not read", "archived": "show the archive instead"}),
		},
		cli.RPCCommand{
			Use: "erase USER", Short: "Erase a user's profile, devices, preferences, notifications and inbox (GDPR)", Example: "  holdfast notify erase ann",
			Method: service + "Erase", Args: user,
		},
	)

	cmd.AddCommand(newSend(c), newResend(c), newItem(c), newTemplate(c), newProfile(c), newSuppression(c), newProvider(c))
	cmd.Example = `  holdfast notify template   # first, store a template such as welcome
  holdfast notify send welcome --user ann --var name=Ann
  holdfast notify inbox ann
  holdfast notify log ann`
	return cmd
}

func newProfile(c *cli.CLI) *cobra.Command {
	columns := []string{"user_id", "email", "phone", "voice_phone", "timezone", "language", "attributes", "suppressed", "devices"}
	return c.CommandGroup("profile", "Manage the addresses of users",
		cli.RPCCommand{
			Use: "put USER", Short: "Replace a profile; fields that are left out become empty",
			Example: "  holdfast notify profile put ann --email ann@example.com --timezone Europe/Berlin --attribute plan=pro",
			Method:  service + "PutProfile", Args: []string{"user_id"}, Columns: columns, Vertical: true,
			Flags: cli.Help{
				"email": "e-mail address", "phone": "number such as +4930123456", "voice_phone": "number for voice calls, if it differs from --phone",
				"timezone": "zone such as Europe/Berlin (default UTC)",
				"language": "language such as de-AT", "attributes as attribute": "NAME=VALUE, for segments and templates; repeatable",
			},
		},
		cli.RPCCommand{
			Use: "get USER", Short: "Show a profile", Example: "  holdfast notify profile get ann",
			Method: service + "GetProfile", Args: []string{"user_id"}, Columns: columns, Vertical: true,
		},
	)
}

func statusTable(response proto.Message) *cli.Table {
	s := response.(*pb.JobStatus)
	t := &cli.Table{Header: strings.Fields("status recipients channel pending sent delivered read clicked failed skipped unknown")}
	for _, c := range s.Deliveries {
		t.Add(strings.Fields(fmt.Sprintln(s.Status, s.TotalRecipients, c.Channel, c.Pending, c.Sent, c.Delivered, c.Read, c.Clicked, c.Failed, c.Skipped, c.Unknown))...)
	}
	return t
}

func logTable(response proto.Message) *cli.Table {
	log := response.(*pb.NotificationLog)
	t := &cli.Table{Header: strings.Fields("created job template channel state reason due detail")}
	for _, n := range log.Notifications {
		for _, d := range n.Deliveries {
			t.Add(cli.FormatTime(n.CreatedAt), n.JobId, n.TemplateId, d.Channel, d.State, d.Reason, cli.FormatTime(d.DueAt), d.Detail)
		}
	}

	t.AddNextPageHint(log.NextPageToken)
	return t
}
