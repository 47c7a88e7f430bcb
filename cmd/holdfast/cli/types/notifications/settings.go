package notifications

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/restjson"
)

func newTemplate(c *cli.CLI) *cobra.Command {
	id := []string{"template_id"}
	columns := []string{"template_id", "category", "channels", "priority", "mandatory", "route", "version"}
	cmd := c.CommandGroup("template", "Manage templates",
		cli.RPCCommand{
			Use: "list", Short: "List templates", Example: "  holdfast notify template list --category offers",
			Method: service + "ListTemplates", Columns: columns,
			Flags: cli.Help{"category": "only this category", "prefix": "only ids that begin with this text", "page_size": paging["page_size"], "page_token": paging["page_token"]},
		},
		cli.RPCCommand{
			Use: "get TEMPLATE", Short: "Show a template; -o json prints what put --file reads", Example: "  holdfast notify template get welcome -o json",
			Method: service + "GetTemplate", Args: id, Vertical: true,
			Columns: slices.Concat(columns, []string{"digest_seconds", "digest_key", "escalate_seconds", "content", "variants"}),
		},
		cli.RPCCommand{
			Use: "stats TEMPLATE", Short: "Show daily counts, and compare variants", Example: "  holdfast notify template stats offer --days 7",
			Method: service + "Stats", Args: id, Table: statsTable, Flags: cli.Help{"days": "how many days to look back (default 30)"},
		},
		cli.RPCCommand{
			Use: "delete TEMPLATE", Short: "Delete a template; existing jobs are not affected", Example: "  holdfast notify template delete welcome",
			Method: service + "DeleteTemplate", Args: id,
		},
	)

	cmd.AddCommand(newPutTemplate(c))
	return cmd
}

func newPutTemplate(c *cli.CLI) *cobra.Command {
	template := &pb.Template{}
	content := &pb.Content{}
	var file string
	var data, headers []string
	cmd := &cobra.Command{
		Use: "put TEMPLATE", Short: "Store a template, or replace it as a whole", Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		Example: `  holdfast notify template put welcome --channel in_app --title 'Hello {{.name}}' --body 'Glad you are here.'
  holdfast notify template put shipped --channel push --title Shipped --link '/orders/{{.id}}' --data 'order={{.id}}' --sound default
  holdfast notify template put offer --file offer.json`,
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := addNamedFields(content, data, headers); err != nil {
				return err
			}
			if proto.Size(content) > 0 {
				template.Content = []*pb.Content{content}
			}

			if file != "" {
				if err := readTemplate(file, template); err != nil {
					return err
				}
			}

			template.TemplateId = args[0]
			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				t, err := pb.NewNotificationsClient(cli.Retrying(cl)).PutTemplate(ctx, template)
				if err != nil {
					return err
				}
				return c.Print(t, &cli.Table{Header: []string{"template id", "version"}, Rows: [][]string{{t.TemplateId, t.Version}}})
			})
		},
	}

	cmd.Flags().StringVarP(&file, "file", "f", "", "JSON file with the whole template, as for the REST API; - for standard input")
	cli.AddFlags(cmd, template, cli.Help{
		"category": "category that user preferences apply to (default general)", "channels as channel": "push, email, sms, voice, in_app or webhook; repeatable",
		"priority": "1 to 5 (default 3)", "mandatory": "ignore preferences, quiet hours and caps", "route": "all (default), or first to stop at the first channel that succeeds",
		"digest_seconds in seconds as digest": "combine a user's notifications within this window into one message", "escalate_seconds in seconds as escalate": "with priority 5: time until the next channel (default 1m)",
		"digest_key": "name of a variable, such as post_id: only notifications with the same value share a digest",
	})

	cli.AddFlags(cmd, content, cli.Help{
		"language": "language of the texts", "title": "title or subject", "body": "text", "html": "HTML for mail", "sms": "text of an SMS (default --body)",
		"link":       "URL, deep link or path that a push message or an inbox item opens",
		"push.title": "title of a push message (default --title)", "push.body": "text of a push message (default --body)",
		"push.image as image": "URL of a push message's picture", "push.sound as sound": "default, or the name of a sound in the app",
		"push.badge as badge": "number on the app's icon",
		"email.from as from":  "sender of a mail (default the provider's)", "email.reply_to as reply-to": "address for replies to a mail",
	})
	cmd.Flags().StringArrayVar(&data, "data", nil, "NAME=VALUE for the app that receives a push message, an inbox item or a webhook; repeatable")
	cmd.Flags().StringArrayVar(&headers, "header", nil, "NAME=VALUE: a header of the mail; repeatable")
	return cmd
}

// addNamedFields adds the values of --data and --header to content.
func addNamedFields(content *pb.Content, data, headers []string) (err error) {
	if content.Data, err = parseNamedFields("data", data); err != nil {
		return err
	}
	if len(headers) == 0 {
		return nil
	}

	content.Email = cmp.Or(content.Email, &pb.EmailContent{})
	content.Email.Headers, err = parseNamedFields("header", headers)
	return err
}

func parseNamedFields(flag string, pairs []string) (fields []*pb.ContentField, _ error) {
	for _, pair := range pairs {
		name, value, ok := strings.Cut(pair, "=")
		if !ok || !utf8.ValidString(pair) {
			return nil, cli.UsageErrorf("--%s %q: write NAME=VALUE, in UTF-8", flag, pair)
		}
		fields = append(fields, &pb.ContentField{Name: name, Value: value})
	}
	return fields, nil
}

// readTemplate decodes a JSON file into t. It fails if other flags have already set fields of t.
func readTemplate(file string, t *pb.Template) error {
	if proto.Size(t) > 0 {
		return cli.UsageErrorf("--file has the whole template: leave out the other flags")
	}

	text, err := cli.ReadFile(file)
	if err == nil {
		err = restjson.Unmarshal(text, t)
	}
	if err != nil {
		return cli.UsageErrorf("--file: %w", err)
	}
	return nil
}

func statsTable(response proto.Message) *cli.Table {
	s := response.(*pb.TemplateStats)
	t := &cli.Table{Header: []string{"day or variant", "channel", "sent", "read", "clicked", "failed", "skipped", "unknown", "pending", "p value"}}
	for _, day := range s.Days {
		for _, c := range day.Deliveries {
			t.Add(strings.Fields(fmt.Sprintln(day.Date, c.Channel, c.Sent, c.Read, c.Clicked, c.Failed, c.Skipped, c.Unknown, c.Pending))...)
		}
	}

	for _, v := range s.Variants {
		p := ""
		if v.PValue != nil {
			p = fmt.Sprintf("%.3g (%s)", *v.PValue, s.Compared)
		}
		t.Add(v.Name, "all", fmt.Sprint(v.Sent), fmt.Sprint(v.Read), fmt.Sprint(v.Clicked), "", "", "", "", p)
	}
	return t
}

func newProvider(c *cli.CLI) *cobra.Command {
	columns := []string{"name", "kind", "url", "from", "rate_policy", "hosts", "public_key", "paused"}
	cmd := c.CommandGroup("provider", "Manage the external services that deliver messages",
		cli.RPCCommand{
			Use: "put NAME", Short: "Store a provider; a channel tries its providers in the order of their names",
			Example: `  holdfast notify provider put mail --kind smtp --url smtp://shop@mail.example.com --from shop@example.com --secret-file password.txt
  holdfast notify provider put hook --kind webhook --url https://chat.example.com/notify
  holdfast notify provider put web --kind webpush --from mailto:ops@example.com`,
			Method: service + "PutProvider", Args: []string{"name"}, Columns: slices.Concat(columns, []string{"secret"}), Vertical: true,
			Flags: cli.Help{
				"kind": "smtp, webpush, fcm, apns, twilio or webhook", "url": "where to send", "from": "sender: an address, a number or a bundle id",
				"secret": "file with the password or key; without it, the stored one is kept", "rate_policy": "rate limit policy for its messages",
				"hosts as host": "for webpush: an allowed host for subscription endpoints; repeatable",
			},
		},
		cli.RPCCommand{
			Use: "list", Short: "List providers", Example: "  holdfast notify provider list", Method: service + "ListProviders",
			Columns: slices.Concat(columns, []string{"delivery.state", "delivery.error"}),
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a provider", Example: "  holdfast notify provider delete mail",
			Method: service + "DeleteProvider", Args: []string{"name"},
		},
	)

	cli.SecretsFromFiles(cmd, "secret")
	return cmd
}
