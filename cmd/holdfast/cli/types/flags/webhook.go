package flags

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func (s *scope) webhook() *cobra.Command {
	const service, example = "holdfast.flags.v1.FlagWebhooks/", "  holdfast flag webhook "
	project := map[string]*string{"project": &s.project}
	cmd := s.CommandGroup("webhook", "Webhooks that are notified of changes in a project",
		cli.RPCCommand{
			Use: "put NAME URL", Short: "Create or replace a webhook; a generated secret is shown only once",
			Example: example + "put audit https://audit.example.com/in --project shop --env production",
			Method:  service + "PutWebhook", Inherited: project, Args: []string{"name", "url"}, Columns: []string{"name", "secret"},
			Flags: cli.Help{"envs as env": "only this environment, repeatable (default: all)", "secret": "`file` with the secret (default: keep it, or generate one)"},
		},
		cli.RPCCommand{
			Use: "list", Short: "List the webhooks with their backlog and error", Example: example + "list --project shop",
			Method: service + "ListWebhooks", Inherited: project, Columns: []string{"name", "url", "envs", "backlog", "delivery.state", "error"},
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a webhook", Example: example + "delete audit --project shop",
			Method: service + "DeleteWebhook", Inherited: project, Args: []string{"name"},
		},
	)

	cli.SecretsFromFiles(cmd, "secret")
	return cmd
}
