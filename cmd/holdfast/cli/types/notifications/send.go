package notifications

import (
	"cmp"
	"context"
	cryptorand "crypto/rand"
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	sdk "github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// sendFlags are the flags of notify send.
type sendFlags struct {
	sdk.SendOptions
	template                string
	channels                []string
	users, where, variables []string
	all                     bool
	at                      string
	expiresIn               cli.Duration
}

func newSend(c *cli.CLI) *cobra.Command {
	var opts sendFlags
	cmd := &cobra.Command{
		Use: "send TEMPLATE", Short: "Send a notification to some users, or to a segment", Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		Example: `  holdfast notify send shipped --user ann --var order=A-1042 --var parcels:=2
  holdfast notify send offer --where plan=free --where plan=trial --local-time 2027-03-28T09:00
  holdfast notify send report --all --cron '0 8 * * MON' --zone Europe/Berlin`,
		RunE: func(cmd *cobra.Command, args []string) error {
			opts.template = args[0]
			criteria, err := opts.parse()
			if err != nil {
				return err
			}

			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				return opts.send(ctx, c, cl.Notifications(), criteria)
			})
		},
	}

	f := cmd.Flags()
	f.StringArrayVar(&opts.users, "user", nil, "id of a recipient; repeatable")
	f.BoolVar(&opts.all, "all", false, "send to all users who have a profile, a device or a preference other than an opt-out")
	f.StringArrayVar(&opts.where, "where", nil, "ATTRIBUTE=VALUE: send to the users who have one of the given values in each attribute; repeatable")
	f.StringArrayVar(&opts.variables, "var", nil, "NAME=TEXT, or NAME:=JSON for a number, a list or an object; repeatable")
	f.Uint32Var(&opts.Priority, "priority", 0, "1 to 5, instead of the template's")
	f.StringSliceVar(&opts.channels, "channel", nil, "channels, instead of the template's")
	f.StringVar(&opts.at, "at", "", "when to send: a time in RFC 3339, or a duration from now")
	f.StringVar(&opts.LocalTime, "local-time", "", "when to send, in the zone of each recipient, such as 2027-03-28T09:00")
	f.StringVar(&opts.Cron, "cron", "", "send at these times until the job is cancelled")
	f.StringVar(&opts.Zone, "zone", "", "time zone of --cron, or of --local-time for recipients without one (default UTC)")
	f.Var(&opts.expiresIn, "expires-in", "time after which the notification is no longer sent (default a day)")
	f.StringVar(&opts.Key, "key", "", "idempotency key: the same command with the same key returns the same job")
	return cmd
}

// parse validates the flags, fills in the options, and returns the --where criteria.
func (opts *sendFlags) parse() (criteria map[string][]string, _ error) {
	if len(slices.DeleteFunc([]bool{len(opts.users) > 0, len(opts.where) > 0, opts.all}, func(given bool) bool { return !given })) != 1 {
		return nil, cli.UsageErrorf("choose the recipients: use exactly one of --user, --where and --all")
	}

	criteria = make(map[string][]string)
	for _, pair := range opts.where {
		name, value, ok := strings.Cut(pair, "=")
		if !ok {
			return nil, cli.UsageErrorf("--where %q: write ATTRIBUTE=VALUE", pair)
		}
		criteria[name] = append(criteria[name], value)
	}

	variables := make(map[string]any)
	for _, pair := range opts.variables {
		name, value, ok := strings.Cut(pair, "=")
		name, isJSON := strings.CutSuffix(name, ":")
		switch {
		case !ok || name == "" || !utf8.ValidString(pair) || (isJSON && !json.Valid([]byte(value))):
			return nil, cli.UsageErrorf("--var %q: write NAME=TEXT or NAME:=JSON, in UTF-8", pair)
		case isJSON:
			variables[name] = json.RawMessage(value)
		default:
			variables[name] = value
		}
	}

	for _, channel := range opts.channels {
		opts.Channels = append(opts.Channels, sdk.Channel(channel))
	}

	opts.Variables = variables
	opts.ExpiresIn = time.Duration(opts.expiresIn)
	if opts.at == "" {
		return criteria, nil
	}

	var err error
	if delay, delayErr := cli.ParseDuration(opts.at); delayErr == nil {
		if opts.Key != "" {
			return nil, cli.UsageErrorf("--at %s means another time whenever the command is repeated: with --key, give a time in RFC 3339", opts.at)
		}
		opts.At = time.Now().Add(delay)
	} else if opts.At, err = cli.ParseTime(opts.at, false); err != nil {
		return nil, cli.UsageErrorf("--at %q: %w", opts.at, err)
	}

	return criteria, nil
}

// statusOfNewJob is the status in every response to a send.
const statusOfNewJob = string(sdk.JobPending)

// send starts the job, and prints it as the response of the API.
func (opts *sendFlags) send(ctx context.Context, c *cli.CLI, api *sdk.Service, criteria map[string][]string) (err error) {
	if len(opts.users) > 0 {
		// Always set an idempotency key. Without one, the SDK would send the call in a frame (its batching protocol), which cannot
		// carry the server's warnings.
		opts.Key = cmp.Or(opts.Key, cryptorand.Text())
		sent, err := api.Send(ctx, opts.template, opts.users, &opts.SendOptions)
		if err != nil {
			return err
		}

		job := &pb.SendResponse{JobId: sent.JobID, Status: statusOfNewJob, EstimatedDelivery: conn.Timestamp(sent.StartsAt)}
		for _, rejected := range sent.Rejected {
			job.Rejected = append(job.Rejected, &pb.RejectedUser{Index: uint32(rejected.Index), Reason: rejected.Reason, Detail: rejected.Detail})
			c.Warnf("--user %q was left out: %s", opts.users[rejected.Index], rejected.Detail)
		}
		return c.Print(job, &cli.Table{Header: []string{"job", "status", "begins"}, Rows: [][]string{{job.JobId, job.Status, cli.FormatTime(job.EstimatedDelivery)}}})
	}

	var sent *sdk.BulkResult
	if opts.all {
		sent, err = api.SendToAll(ctx, opts.template, &opts.SendOptions)
	} else {
		sent, err = api.SendWhere(ctx, opts.template, criteria, &opts.SendOptions)
	}

	if err != nil {
		return err
	}

	job := &pb.BulkResponse{JobId: sent.JobID, Status: statusOfNewJob, EstimatedUsers: uint32(sent.EstimatedUsers)}
	return c.Print(job, &cli.Table{Header: []string{"job", "status", "estimated users"}, Rows: [][]string{{job.JobId, job.Status, fmt.Sprint(job.EstimatedUsers)}}})
}
