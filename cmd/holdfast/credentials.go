package main

import (
	"context"
	"fmt"
	"os"
	"strings"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
)

// credentialFlags configures which credentials a node accepts.
type credentialFlags struct {
	keys.Options
	adminKeyFile, clientSecretFile string
}

func (c *credentialFlags) add(f *pflag.FlagSet) {
	f.StringVar(&c.adminKeyFile, "admin-key-file", "", "file with an API key to store as an admin key, instead of printing one; also recovers from a lost key")
	f.StringVar(&c.OIDC.Issuer, "oidc-issuer", "", "URL of the OpenID Connect provider whose tokens are accepted")
	f.StringVar(&c.OIDC.Audience, "oidc-audience", "", "required value of the aud claim in tokens")
	f.StringSliceVar(&c.OIDC.Grants, "oidc-grant", nil, "`VALUE=GRANT` for tokens whose --oidc-claim has the value, such as developers=write:flags; repeatable")
	f.StringVar(&c.OIDC.Claim, "oidc-claim", "groups", "claim for --oidc-grant, such as sub, scope or realm_access.roles")
	f.StringVar(&c.OIDC.PersonClaim, "oidc-person-claim", "sub", "claim that names the person, such as email")
	f.StringVar(&c.OIDC.JWKS, "oidc-jwks", "", "URL of the provider's signing keys (default: discovered from --oidc-issuer)")
	f.StringVar(&c.OIDC.ClientID, "oidc-client-id", "", "OAuth client id of the console; enables single sign-on")
	f.StringVar(&c.clientSecretFile, "oidc-client-secret-file", "", "file with the secret of --oidc-client-id (default: a public client)")
	f.StringSliceVar(&c.OIDC.Scopes, "oidc-scope", nil, "scope that the console requests in addition to openid, such as email or groups; repeatable")
}

// load checks the flags and reads the secrets.
func (c *credentialFlags) load() error {
	if err := c.OIDC.Check(all.Types); err != nil {
		return cli.UsageErrorf("--oidc-issuer, --oidc-audience and --oidc-grant: %w", err)
	}
	if c.OIDC.ClientID == "" && (c.clientSecretFile != "" || len(c.OIDC.Scopes) > 0) {
		return cli.UsageErrorf("--oidc-client-secret-file and --oidc-scope need --oidc-client-id")
	}

	if c.clientSecretFile != "" {
		text, err := os.ReadFile(c.clientSecretFile)
		if err != nil {
			return cli.UsageErrorf("read --oidc-client-secret-file: %w", err)
		}
		c.OIDC.ClientSecret = strings.TrimSpace(string(text))
	}

	if c.adminKeyFile == "" {
		return nil
	}

	text, err := os.ReadFile(c.adminKeyFile)
	if err != nil {
		return cli.UsageErrorf("read --admin-key-file: %w", err)
	}

	c.AdminKey = strings.TrimSpace(string(text))
	if err := keys.CheckSecret(c.AdminKey); err != nil {
		return cli.UsageErrorf("--admin-key-file %s: %w; create one with: echo hfk_$(openssl rand -hex 32)", c.adminKeyFile, err)
	}
	return nil
}

// printAdminKey prints the cluster's first admin key, if the node requires credentials and the key has just been created.
func printAdminKey(ctx context.Context, c *cli.CLI, p *process.Process) error {
	if !p.NeedsCredentials() {
		return nil
	}

	key, err := p.FirstAdminKey(ctx)
	if key != "" {
		fmt.Fprintf(c.Stdout, "holdfast: admin key, shown only once, for $HOLDFAST_API_KEY or --api-key-file: %s\n", key)
	}
	if ctx.Err() != nil {
		return nil //nolint:nilerr // stopped while it waited
	}
	return err
}
