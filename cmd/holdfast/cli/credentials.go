package cli

import (
	"context"
	"crypto/tls"
	"os"
	"strings"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/certs"
)

// credentials has the flags that secure the connection to a cluster. The key itself is not a flag, because other users
// of a machine can read command lines.
type credentials struct {
	flags          *pflag.FlagSet
	keyFile        string
	files          client.TLSFiles
	tls, plaintext bool
}

func (c *credentials) addFlags(to *pflag.FlagSet) {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.StringVar(&c.keyFile, "api-key-file", "", "file with an API key or a JWT, or set $HOLDFAST_API_KEY")
	f.BoolVar(&c.tls, "tls", false, "connect with TLS and trust the CAs of the system")
	f.StringVar(&c.files.CA, "tls-ca", "", "connect with TLS and trust the CAs in this file, or set $HOLDFAST_TLS_CA")
	f.StringVar(&c.files.Cert, "tls-cert", "", "file with a client certificate, used instead of an API key in the environment")
	f.StringVar(&c.files.Key, "tls-key", "", "file with the key of the client certificate")
	f.BoolVar(&c.plaintext, "allow-plaintext-key", false, "send the API key to other machines even without TLS")
	c.flags = f
	to.AddFlagSet(f)
}

// config returns the settings of the flags and the environment.
func (c *credentials) config(ctx context.Context) (cfg client.Config, err error) {
	if c.flags != nil {
		c.flags.VisitAll(func(f *pflag.Flag) {
			name := "HOLDFAST_" + strings.ToUpper(strings.ReplaceAll(f.Name, "-", "_"))
			if v := os.Getenv(name); v != "" && !f.Changed && f.Value.Set(v) != nil {
				err = UsageErrorf("$%s: use true or false", name)
			}
		})
	}
	cfg = client.Config{TLSFiles: c.files, AllowPlaintextKey: c.plaintext}
	if c.tls || c.files.Cert != "" {
		cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	}
	if c.files.Cert != "" && c.flags.Changed("tls-cert") && !c.flags.Changed("api-key-file") {
		return cfg, err // nodes would prefer a key from the environment to the certificate that the user asked for
	}
	if c.keyFile == "" {
		cfg.APIKey = os.Getenv("HOLDFAST_API_KEY")
		return cfg, err
	}
	cfg.Token = client.TokenFile(c.keyFile)
	if _, err := cfg.Token(ctx); err != nil {
		return cfg, UsageErrorf("--api-key-file: %w", err)
	}
	return cfg, err
}

// VisitorTLS returns the configuration for HTTP requests without a credential, or nil if the flags do not ask for TLS.
func (c *CLI) VisitorTLS(ctx context.Context) (*tls.Config, error) {
	cfg, err := c.credentials.config(ctx)
	if err != nil || cfg.TLSFiles.CA == "" {
		return cfg.TLS, err
	}
	roots, err := certs.LoadBundle(cfg.TLSFiles.CA)
	if err != nil {
		return nil, UsageErrorf("--tls-ca: %w", err)
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: roots.Current().Pool}, nil
}
