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

// credentials holds the TLS, authentication and discovery flags for connecting to a cluster. There is no flag for the API key itself,
// because other users of a machine can read command lines.
type credentials struct {
	flags          *pflag.FlagSet
	keyFile        string
	files          client.TLSFiles
	tls, plaintext bool
	noDiscovery    bool
}

func (c *credentials) addFlags(to *pflag.FlagSet) {
	f := pflag.NewFlagSet("", pflag.ContinueOnError)
	f.StringVar(&c.keyFile, "api-key-file", "", "file with an API key or a JWT, or set $HOLDFAST_API_KEY")
	f.BoolVar(&c.tls, "tls", false, "connect with TLS and trust the CAs of the system")
	f.StringVar(&c.files.CA, "tls-ca", "", "connect with TLS and trust the CAs in this file, or set $HOLDFAST_TLS_CA")
	f.StringVar(&c.files.Cert, "tls-cert", "", "file with a client certificate, used instead of an API key in the environment")
	f.StringVar(&c.files.Key, "tls-key", "", "file with the key of the client certificate")
	f.BoolVar(&c.plaintext, "allow-plaintext-key", false, "send the API key to other machines even without TLS")
	f.BoolVar(&c.noDiscovery, "no-discovery", false, "connect only to --addr, such as a load balancer or a forwarded port")
	c.flags = f
	to.AddFlagSet(f)
}

// readEnvironment sets each flag that is not on the command line from its environment variable, such as $HOLDFAST_TLS_CA.
func (c *credentials) readEnvironment() error {
	if c.flags == nil { // the command has no such flags
		return nil
	}

	var all []*pflag.Flag
	c.flags.VisitAll(func(f *pflag.Flag) { all = append(all, f) })

	for _, flag := range all {
		variable := "HOLDFAST_" + strings.ToUpper(strings.ReplaceAll(flag.Name, "-", "_"))
		value := os.Getenv(variable)
		if value == "" || flag.Changed {
			continue
		}

		// Unlike FlagSet.Set, this leaves Changed false, so that config can distinguish command-line values from environment values.
		if err := flag.Value.Set(value); err != nil {
			return UsageErrorf("$%s: use true or false", variable) // the other flags accept any text
		}
	}

	return nil
}

// config builds the client's TLS and credential settings from the flags and the environment.
func (c *credentials) config(ctx context.Context) (client.Config, error) {
	if err := c.readEnvironment(); err != nil {
		return client.Config{}, err
	}

	cfg := client.Config{TLSFiles: c.files, AllowPlaintextKey: c.plaintext, NoDiscovery: c.noDiscovery}
	hasCertificate := c.files.Cert != ""
	if c.tls || hasCertificate {
		cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	}

	// If a request has both, nodes authenticate it by its API key and ignore the certificate. So do not send an API key from the
	// environment if the command line has --tls-cert without --api-key-file.
	onlyCertificate := hasCertificate && c.flags.Changed("tls-cert") && !c.flags.Changed("api-key-file")
	if onlyCertificate {
		return cfg, nil
	}

	if c.keyFile == "" {
		cfg.APIKey = os.Getenv("HOLDFAST_API_KEY")
		return cfg, nil
	}

	cfg.Token = client.TokenFile(c.keyFile)

	// Read the file once now to fail fast. If it is unreadable, the SDK would keep retrying until the timeout.
	if _, err := cfg.Token(ctx); err != nil {
		return client.Config{}, UsageErrorf("--api-key-file: %w", err)
	}
	return cfg, nil
}

// PublicTLSConfig returns the configuration for HTTP requests without a credential, or nil if the flags do not ask for TLS.
func (c *CLI) PublicTLSConfig(ctx context.Context) (*tls.Config, error) {
	cfg, err := c.credentials.config(ctx)
	if err != nil {
		return nil, err
	}
	if cfg.TLSFiles.CA == "" { // no TLS, or the CAs of the system
		return cfg.TLS, nil
	}

	roots, err := certs.LoadBundle(cfg.TLSFiles.CA)
	if err != nil {
		return nil, UsageErrorf("--tls-ca: %w", err)
	}
	return &tls.Config{MinVersion: tls.VersionTLS13, RootCAs: roots.Current().Pool}, nil
}
