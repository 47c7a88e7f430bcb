package sessions

import (
	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func newReceiver(c *cli.CLI) *cobra.Command {
	const service = "holdfast.sessions.v1.LogoutNotices/"
	cmd := c.CommandGroup("receiver", "Manage back-channel logout receivers: put, list, delete, set-key",
		cli.RPCCommand{
			Use: "put NAME URL", Short: "Create or replace a receiver; a generated secret is shown only once",
			Example: `  holdfast session receiver put chat https://chat.example.com/hooks/logout
  holdfast session receiver put audit https://audit.example.com/in --reasons revoked --reasons suspicious --secret-file secret.txt
  holdfast session receiver put wiki https://wiki.example.com/logout --protocol oidc --issuer https://id.example.com --audience wiki`,
			Method: service + "PutReceiver", Args: []string{"name", "url"}, Columns: []string{"name", "missing_shards", "secret"},
			Flags: map[string]string{
				"protocol":    "webhook (default), or oidc for OpenID Connect Back-Channel Logout",
				"reasons":     "only this reason, repeatable: logged_out, revoked, idle, expired, evicted, refresh_reuse, suspicious, erased",
				"service":     "only sessions of this service",
				"issuer":      "for oidc: the iss claim",
				"audience":    "for oidc: the receiver's client id",
				"max_backlog": "maximum number of pending back-channel logouts per shard (default 100000)",
				"secret":      "for webhook: `file` with the secret (default: keep it, or generate one)",
			},
		},
		cli.RPCCommand{
			Use: "list", Short: "List the receivers with their backlog and last error",
			Example: "  holdfast session receiver list\n  holdfast session receiver list -o json", Method: service + "ListReceivers",
			Columns: []string{"name", "protocol", "url", "backlog", "delivered", "dropped", "missing_shards", "delivery.state", "last_error"},
		},
		cli.RPCCommand{
			Use: "delete NAME", Short: "Delete a receiver and its backlog", Example: "  holdfast session receiver delete chat",
			Method: service + "DeleteReceiver", Args: []string{"name"},
		},
		cli.RPCCommand{
			Use: "set-key", Short: "Replace the key that signs the logout tokens of OpenID Connect",
			Example: "  holdfast session receiver set-key --private-key-file issuer.pem --key-id 2026-01\n  holdfast session receiver set-key --generate",
			Method:  service + "SetLogoutKey", Columns: []string{"key_id", "algorithm"},
			Flags: map[string]string{
				"private_key": "PEM `file` with an RSA or P-256 key", "generate": "generate an RSA key",
				"key_id": "the key's id in the issuer's key set (default: its thumbprint)",
			},
		},
	)

	cli.SecretsFromFiles(cmd, "secret", "private-key")
	return cmd
}
