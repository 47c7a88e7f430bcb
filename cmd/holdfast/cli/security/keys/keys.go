// Package keys has the commands for API keys.
package keys

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// New returns the "holdfast key" command.
func New(c *cli.CLI) *cobra.Command {
	const service = "holdfast.keys.v1.Keys/"
	cmd := c.CommandGroup("key", "API keys and the grants of certificates: create, list, rotate, rotate-signing, access-key, quota, revoke, effects, whoami",
		cli.RPCCommand{
			Use: "revoke NAME", Short: "Revoke an API key, or all client certificates with a name",
			Example: "  holdfast key revoke shop\n  holdfast key revoke billing --certificate",
			Method:  service + "RevokeKey", Args: []string{"name"},
			Flags: map[string]string{
				"certificate":  "NAME is the common name of client certificates; it can never be used again",
				"force":        "allow revoking the last admin key",
				"pause":        pauseHelp,
				"free_records": freeHelp,
			},
			Table: revokedTable, Rejected: func(m proto.Message) bool { return m.(*pb.Key).Effects.GetIncomplete() },
		},
		cli.RPCCommand{
			Use: "effects NAME", Short: "List the resources that a key created: schedules, webhooks, logout receivers and other keys",
			Example: "  holdfast key effects shop", Method: service + "ListEffects", Args: []string{"name"},
			Flags: map[string]string{"certificate": "NAME is the common name of client certificates"}, Table: effectsTable, Rejected: isIncomplete,
		},
		cli.RPCCommand{
			Use: "stop-effects NAME", Short: "Pause the resources that a key created, or free its idempotency records, even after revocation",
			Example: "  holdfast key stop-effects shop --pause --free-records", Method: service + "StopEffects", Args: []string{"name"},
			Flags: map[string]string{"certificate": "NAME is the common name of client certificates", "pause": pauseHelp, "free_records": freeHelp},
			Table: effectsTable, Rejected: isIncomplete,
		},
		cli.RPCCommand{
			Use: "rotate-signing", Short: "Replace the keys that sign tickets, share links and the links in notifications",
			Example: "  holdfast key rotate-signing\n  holdfast key rotate-signing --type files --revoke-previous     # after a leak",
			Method:  service + "RotateSigningKeys", Table: rotatedTable,
			Flags: map[string]string{
				"types as type":   "only this data type: files, notifications, activity or suggest; repeatable",
				"revoke_previous": "reject everything signed by earlier keys, including share links and the unsubscribe links in sent mail",
			},
		},
		cli.RPCCommand{
			Use: "quota NAME", Short: "Set the per-node request limits of an API key",
			Example: "  holdfast key quota shop --requests-per-second 5000 --requests-in-progress 200\n  holdfast key quota shop     # no limits",
			Method:  service + "SetKeyQuota", Args: []string{"name"}, Columns: []string{"name", "requests_per_second", "requests_in_progress"},
			Flags: map[string]string{
				"requests_per_second":  "requests per second on each node (default: no limit)",
				"requests_in_progress": "concurrent requests on each node, including long polls (default: no limit)",
			},
		},
		cli.RPCCommand{
			Use: "whoami", Short: "Show the name and grants of your credential", Example: "  holdfast key whoami",
			Method: service + "WhoAmI", Columns: []string{"name", "person", "grants"}, Vertical: true,
		},
		cli.RPCCommand{
			Use: "logins", Short: "List console logins", Example: "  holdfast key logins",
			Method: service + "ListLogins", Columns: []string{"id", "principal", "person", "address", "created_at", "last_used_at"},
		},
		cli.RPCCommand{
			Use: "logout ID", Short: "Revoke a console login", Example: "  holdfast key logout 5f0c2a9d41e7b386",
			Method: service + "EndLogin", Args: []string{"id"}, Columns: []string{"id", "principal", "person"},
		},
	)

	cmd.Example = "  holdfast key create shop --grant 'write:*:shop/*'\n  holdfast key list\n" + cmd.Example
	cmd.AddCommand(newCreate(c), newRotate(c), newAccessKey(c), newList(c))
	return cmd
}

func newCreate(c *cli.CLI) *cobra.Command {
	req := new(pb.CreateKeyRequest)
	var role string
	var scopes []string
	cmd := &cobra.Command{
		Use: "create NAME", Short: "Create an API key and print its secret, which is shown only once",
		Long: `create prints the secret of a new API key. The cluster stores only its hash.

A grant is ROLE, ROLE:AREA or ROLE:AREA:PATTERN.
  ROLE      read, send, consume (for queues), write or admin; write includes the first three, and admin includes write
  AREA      ` + serve.JoinWords(append(all.Types.Areas(), "*"), "or") + `
  PATTERN   a name, or a prefix followed by *`,
		Example: `  holdfast key create shop --grant 'write:queues:shop/*' --grant 'read:flags:shop/prod' > shop.key
  holdfast key create agent --grant send:metrics:prod
  holdfast key create ann --role write --scope 'flags:shop/*' --owner ann@example.com --expires-in 90d
  holdfast key create billing.example.com --certificate --grant write:limits`,
		Args: cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			switch {
			case role == "" && len(scopes) > 0:
				return cli.UsageErrorf("--scope needs --role")
			case role == "" && len(req.Grants) == 0:
				return cli.UsageErrorf("say what the key may do, with --grant or --role")
			case role != "" && len(scopes) == 0 && len(req.Grants) > 0:
				return cli.UsageErrorf("--role without --scope applies to everything, and --grant does not narrow it: use one of them")
			case role != "" && len(scopes) == 0:
				scopes = []string{"*"}
			}

			for _, scope := range scopes {
				req.Grants = append(req.Grants, role+":"+scope)
			}

			req.Name = args[0]
			return c.WithClient(cmd.Context(), func(ctx context.Context, cl *client.Client) error {
				key, err := keysClient(cl).CreateKey(ctx, req)
				if err != nil {
					return err
				}
				return printSecret(c, key)
			})
		},
	}

	cli.AddFlags(cmd, req, map[string]string{
		"grants as grant": "what the key may do, as `ROLE:AREA:PATTERN`; repeatable",
		"owner":           "the person who is responsible for the key (default: you)",
		"expires_at":      "when the key expires, such as 90d (default: when your own does)",
		"certificate":     "create no secret, and set the grants of client certificates with the common name NAME",
	})

	cmd.Flags().StringVar(&role, "role", "", "read, send, consume, write or admin, for each --scope")
	cmd.Flags().StringArrayVar(&scopes, "scope", nil, "`AREA:PATTERN` for --role; repeatable (default: everything)")
	return cmd
}

// keysClient returns the generated client with the SDK's retries, for the commands whose flags fill in a request.
func keysClient(cl *client.Client) pb.KeysClient {
	return pb.NewKeysClient(cli.Retrying(cl))
}

func newRotate(c *cli.CLI) *cobra.Command {
	req := new(pb.RotateKeyRequest)
	cmd := &cobra.Command{
		Use: "rotate NAME", Short: "Print a new secret for an API key; the old one stays valid for a while",
		Example: "  holdfast key rotate shop --overlap 1h > shop.key.new\n  holdfast key rotate shop --overlap 0     # after a leak",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			req.Name = args[0]
			key, err := keysClient(cl).RotateKey(ctx, req)
			if err != nil {
				return err
			}
			fmt.Fprintf(c.Stderr, "The previous secret expires at %s.\n", cli.FormatTime(key.OverlapEndsAt))
			return printSecret(c, key)
		}),
	}

	cli.AddFlags(cmd, req, map[string]string{
		"overlap in seconds": "how long earlier secrets stay valid (default 24h)",
		"expires_at":         "when the key expires, such as 90d (default: unchanged)",
	})
	return cmd
}

func newAccessKey(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "access-key NAME", Short: "Print an access key id and a secret that let SQS clients act as an API key",
		Long: `access-key prints two environment variables for the AWS SDKs. They work only on the port of --sqs, have the grants of the API key,
and expire with its current secret. A second call replaces them at once; to replace them without a gap, rotate the key first.`,
		Example: "  holdfast key access-key shop > shop.env",
		Args:    cobra.ExactArgs(1), ValidArgsFunction: cobra.NoFileCompletions,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, args []string) error {
			key, err := cl.Keys().CreateAccessKey(ctx, args[0])
			if err != nil {
				return err
			}
			fmt.Fprintln(c.Stderr, "Save the secret now. It cannot be shown again.")
			return c.Print(key, &cli.Table{Rows: [][]string{{"AWS_ACCESS_KEY_ID=" + key.AccessKeyId}, {"AWS_SECRET_ACCESS_KEY=" + key.SecretAccessKey}}})
		}),
	}
}

// printSecret prints only the secret to standard output, so that it can be redirected to a file. A key created with --certificate has
// no secret, so its details are printed instead.
func printSecret(c *cli.CLI, key *pb.Key) error {
	if key.Certificate {
		return c.Print(key, keysTable(key))
	}
	fmt.Fprintln(c.Stderr, "Save the secret now. It cannot be shown again.")
	return c.Print(key, cli.TextTable(key.Secret))
}

func newList(c *cli.CLI) *cobra.Command {
	return &cobra.Command{
		Use: "list", Short: "List API keys and the names of certificates", Example: "  holdfast key list\n  holdfast key list -o json", Args: cobra.NoArgs,
		RunE: c.ConnectedWithTimeout(func(ctx context.Context, cl *client.Client, _ []string) error {
			list, err := client.Collect(cl.Keys().List(ctx, nil))
			if err != nil {
				return err
			}
			return c.Print(&pb.ListKeysResponse{Keys: list}, keysTable(list...))
		}),
	}
}

func keysTable(list ...*pb.Key) *cli.Table {
	t := &cli.Table{Header: []string{"name", "kind", "state", "grants", "owner", "expires", "last used"}}
	for _, key := range list {
		kind := "key"
		state := "valid"
		if key.Certificate {
			kind = "certificate"
		}

		switch {
		case key.RevokedAt != nil:
			state = "revoked"
		case key.ExpiresAt != nil && key.ExpiresAt.AsTime().Before(time.Now()):
			state = "expired"
		case key.OverlapEndsAt.AsTime().After(time.Now()):
			state = "rotating"
		}
		t.Add(key.Name, kind, state, strings.Join(key.Grants, " "), key.Owner, cli.FormatTime(key.ExpiresAt), cli.FormatTime(key.LastUsedAt))
	}

	return t
}

const (
	pauseHelp = "pause its schedules, webhooks, providers and receivers, and cancel its notification jobs; fails if anything stays active"
	freeHelp  = "release its idempotency records, so that other clients can use their capacity"
)

func rotatedTable(m proto.Message) *cli.Table {
	text := "Nothing has been signed yet, so there is no key to rotate."
	if types := m.(*pb.RotateSigningKeysResponse).Types; len(types) > 0 {
		text = "Rotated the signing keys of " + serve.JoinWords(types, "and") + "."
	}
	return cli.TextTable(text)
}

func revokedTable(m proto.Message) *cli.Table {
	key := m.(*pb.Key)
	if key.Effects.GetTotal() == 0 && key.Effects.GetFreedRecords() == 0 && !key.Effects.GetIncomplete() {
		return cli.TextTable("Revoked " + key.Name + ". " + noEffectsMessage)
	}

	t := effectsTable(key.Effects)
	t.Add("Revoked " + key.Name + ".")

	canPause := func(e *pb.Effect) bool { return !e.Paused && !isKey(e) }
	if slices.ContainsFunc(key.Effects.List, canPause) || (key.Effects.Incomplete && !slices.ContainsFunc(key.Effects.List, isKey)) {
		t.Add("To pause the resources that are still active, run holdfast key stop-effects " + key.Name + " --pause")
	}
	return t
}

func isKey(e *pb.Effect) bool { return e.Kind == "key" }

const noEffectsMessage = "Nothing that you may read was set up under this name."

func isIncomplete(m proto.Message) bool { return m.(*pb.Effects).Incomplete }

// effectsTable lists a key's effects: the resources that it created and that stay active after it is revoked.
func effectsTable(m proto.Message) *cli.Table {
	effects := m.(*pb.Effects)
	t := &cli.Table{Header: []string{"kind", "name", "author", "state"}}
	for _, e := range effects.List {
		state := "still active"
		switch {
		case e.Cancelled:
			state = "cancelled"
		case e.Paused:
			state = "paused"
		case isKey(e):
			state = "active until holdfast key revoke " + e.Name
		}
		t.Add(e.Kind, e.Name, e.Author, state)
	}

	if more := int(effects.Total) - len(effects.List); more > 0 {
		t.Add(fmt.Sprintf("There are %d more.", more))
	}
	if effects.Total == 0 && !effects.Incomplete {
		t.Add(noEffectsMessage)
	}
	if effects.FreedRecords > 0 {
		t.Add(fmt.Sprintf("Freed %d idempotency records.", effects.FreedRecords))
	}
	if effects.Incomplete {
		t.Add("This is incomplete: " + effects.Error)
	}

	return t
}
