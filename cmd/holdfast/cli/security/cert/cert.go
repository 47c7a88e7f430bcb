// Package cert has the commands that create a CA and issue certificates. They work on local files and never contact a cluster.
package cert

import (
	"bytes"
	"crypto/rand"
	"crypto/x509/pkix"
	"encoding/hex"
	"fmt"
	"net"
	"net/url"
	"os"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/certs/authority"
	"github.com/holdfastdb/holdfast/rpc/all"
)

// Certificate lifetimes in days: the default for a CA, the default for a node or client, and the maximum of --days.
const caDays, leafDays, maxDays = 3650, 365, 36500

var (
	hostName   = regexp.MustCompile(`^(\*\.)?\w[\w-]*(\.\w[\w-]*)*$`)
	clientName = regexp.MustCompile(`^\w[\w.@/-]{0,127}$`)
)

// certInfo is what a command prints about a certificate that it has written.
type certInfo struct {
	Name      string    `json:"name"`
	Directory string    `json:"directory"`
	ExpiresAt time.Time `json:"expires_at"`
}

// commands holds the state that the subcommands share.
type commands struct {
	*cli.CLI
	store
}

// New returns the "holdfast cert" command.
func New(c *cli.CLI) *cobra.Command {
	cc := &commands{CLI: c}
	cmd := &cobra.Command{
		Use: "cert", Short: "Create a CA, and certificates for nodes and clients",
		Example: `  holdfast cert init
  holdfast cert node n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
  holdfast cert client shop --grant 'write:flags:shop/*'`,
	}

	cmd.PersistentFlags().StringVar(&cc.dir, "dir", "certs", "directory of the CA")
	cmd.AddCommand(cc.newInit(), cc.newNode(), cc.newClient(), cc.newRotate(), cc.newRetire())
	return cmd
}

// withIssue adds the --days flag to cmd, and makes cmd call issue and print the resulting certificates.
func (cc *commands) withIssue(cmd *cobra.Command, days int, issue func(args []string, lifetime time.Duration) ([]certInfo, error)) *cobra.Command {
	cmd.Flags().IntVar(&days, "days", days, "days until the certificate expires")
	cmd.RunE = func(_ *cobra.Command, args []string) error {
		if days < 1 || days > maxDays {
			return cli.UsageErrorf("--days must be 1 to %d", maxDays)
		}

		list, err := issue(args, time.Duration(days)*24*time.Hour)
		if err != nil {
			return err
		}
		return cc.print(list...)
	}
	return cmd
}

func (cc *commands) print(list ...certInfo) error {
	t := &cli.Table{Header: []string{"name", "directory", "expires"}}
	for _, w := range list {
		t.Add(w.Name, w.Directory, w.ExpiresAt.Format(time.DateOnly))
	}
	return cc.PrintValue(map[string]any{"certificates": list}, t)
}

func (cc *commands) newInit() *cobra.Command {
	cmd := &cobra.Command{
		Use: "init", Short: "Create a CA and a join secret", Args: cobra.NoArgs,
		Long: `init writes ca.crt, ca.key and join-secret. Clients need ca.crt, which is public. Keep ca.key off the nodes:
anyone who has it can issue certificates with any grants.`,
		Example: "  holdfast cert init\n  holdfast cert init --join-secret-file secret     # for a cluster that exists; see holdfast debug join-secret",
	}

	secretFile := cmd.Flags().String("join-secret-file", "", "file with the join secret of an existing cluster")
	return cc.withIssue(cmd, caDays, func(_ []string, lifetime time.Duration) ([]certInfo, error) {
		for _, name := range []string{caKeyFile, CAFile} {
			if _, err := os.Stat(cc.path(name)); err == nil {
				return nil, fmt.Errorf("%s exists already: choose another --dir, or replace the CA with holdfast cert rotate-ca", cc.path(name))
			}
		}

		secret, err := joinSecret(*secretFile)
		if err != nil {
			return nil, err
		}

		if err := write(cc.dir, file{JoinSecretFile, secret}); err != nil {
			return nil, err
		}
		return cc.createCA(lifetime, nil)
	})
}

// joinSecret returns the secret in a file, or a new one if path is empty.
func joinSecret(path string) ([]byte, error) {
	secret := make([]byte, 32)
	if path == "" {
		_, _ = rand.Read(secret) // never fails
		return fmt.Appendf(nil, "%x\n", secret), nil
	}

	text, err := os.ReadFile(path)
	if err != nil {
		return nil, cli.UsageErrorf("--join-secret-file: %w", err)
	}

	if b, err := hex.DecodeString(string(bytes.TrimSpace(text))); err != nil || len(b) != len(secret) {
		return nil, cli.UsageErrorf("--join-secret-file %s: a join secret has 64 hexadecimal digits", path)
	}
	return text, nil
}

// createCA creates a CA and makes it the issuer of new certificates. The CAs in previousBundle stay trusted.
func (cc *commands) createCA(lifetime time.Duration, previousBundle []byte) ([]certInfo, error) {
	ca, err := authority.New(lifetime)
	if err != nil {
		return nil, err
	}

	if err := cc.writeBundle(slices.Concat(ca.Cert, previousBundle)); err != nil {
		return nil, err
	}
	return []certInfo{{"CA", cc.dir, ca.Expiry}}, write(cc.dir, file{caKeyFile, slices.Concat(ca.Key, ca.Cert)})
}

func (cc *commands) newRotate() *cobra.Command {
	return cc.withIssue(&cobra.Command{
		Use: "rotate-ca", Short: "Create a new CA and add it to ca.crt", Args: cobra.NoArgs, Example: "  holdfast cert rotate-ca",
		Long: `rotate-ca is the first step of replacing the CA. Copy the new ca.crt to all nodes and clients. Then issue and copy
all certificates again, and finish with retire-ca.`,
	}, caDays, func(_ []string, lifetime time.Duration) ([]certInfo, error) {
		bundle, err := cc.read(CAFile)
		if err != nil {
			return nil, err
		}
		return cc.createCA(lifetime, bundle)
	})
}

func (cc *commands) newRetire() *cobra.Command {
	return &cobra.Command{
		Use: "retire-ca", Short: "Remove all earlier CAs from ca.crt", Args: cobra.NoArgs, Example: "  holdfast cert retire-ca",
		Long: "retire-ca is the last step of replacing the CA. Nodes and clients with the new ca.crt reject the certificates of earlier CAs.",
		RunE: func(*cobra.Command, []string) error {
			ca, _, err := cc.authority()
			if err != nil {
				return err
			}

			if err := cc.writeBundle(ca.Cert); err != nil {
				return err
			}
			return cc.print(certInfo{"CA", cc.dir, ca.Expiry})
		},
	}
}

func (cc *commands) newNode() *cobra.Command {
	return cc.withIssue(&cobra.Command{
		Use: "node NAME[=HOST,...]...", Short: "Issue or renew the certificates of nodes", Args: cobra.MinimumNArgs(1),
		Long: `node writes a directory for each node. Copy it to the node's machine and pass it as --tls-dir. It includes the join secret.

List every host name and IP address that clients use, including the one that the node advertises. Without a list, a
renewed certificate keeps its hosts, and a new one is for the host NAME. All are valid for localhost.`,
		Example: "  holdfast cert node n1=10.0.0.1 n2=10.0.0.2,db2.example.com\n  holdfast cert node n1 n2     # renew them",
	}, leafDays, cc.issueNodes)
}

func (cc *commands) issueNodes(args []string, lifetime time.Duration) (list []certInfo, _ error) {
	names := make([]string, len(args))
	hosts := make([][]string, len(args))
	for i, arg := range args {
		var err error
		if names[i], hosts[i], err = cc.parseNode(arg); err != nil {
			return nil, err
		}
	}

	ca, bundle, err := cc.authority()
	if err != nil {
		return nil, err
	}

	secret, err := cc.read(JoinSecretFile)
	if err != nil {
		return nil, err
	}

	for i, name := range names {
		c, err := ca.Node(name, hosts[i], lifetime)
		if err != nil {
			return nil, err
		}

		dir := cc.path(nodesDir, name)
		if err := write(dir, file{CAFile, bundle}, file{JoinSecretFile, secret}, file{NodeKeyFile, c.Key}, file{NodeCertFile, c.Cert}); err != nil {
			return nil, err
		}
		list = append(list, certInfo{name, dir, c.Expiry})
	}

	return list, nil
}

// parseNode parses NAME[=HOST,...]. Without a host list, it uses the hosts in the node's existing certificate, or NAME if there is
// none. It always adds localhost and the loopback addresses.
func (cc *commands) parseNode(arg string) (name string, hosts []string, err error) {
	name, list, hasHosts := strings.Cut(arg, "=")
	if !hostName.MatchString(name) || name[0] == '*' {
		return "", nil, cli.UsageErrorf("node %q: use NAME=HOST,HOST with a name of letters, digits, dots and dashes", arg)
	}

	if hosts = strings.Split(list, ","); !hasHosts {
		if hosts, err = cc.hostsOf(name); err != nil {
			return "", nil, err
		}
	}

	for _, host := range hosts {
		if ip := net.ParseIP(host); ip.IsUnspecified() || (ip == nil && !hostName.MatchString(host)) {
			return "", nil, cli.UsageErrorf("host %q of node %s: use a name or IP address at which clients reach it, without a port", host, name)
		}
	}

	hosts = append(hosts, "localhost", "127.0.0.1", "::1")
	slices.Sort(hosts)
	return name, slices.Compact(hosts), nil
}

func (cc *commands) newClient() *cobra.Command {
	cmd := &cobra.Command{
		Use: "client NAME", Short: "Issue a client certificate", Args: cobra.ExactArgs(1),
		Long:    "client writes a directory with ca.crt, client.crt and client.key. The certificate replaces an API key, and contains its grants.",
		Example: "  holdfast cert client shop --grant 'write:flags:shop/*' --grant write:limits\n  holdfast cert client ann --grant 'admin:*' --owner ann@example.com --days 30",
	}

	grants := cmd.Flags().StringSlice("grant", nil, "what the client may do, as ROLE:AREA or ROLE:AREA:NAMES")
	owner := cmd.Flags().String("owner", "", "person who is responsible for the certificate, for approvals")
	_ = cmd.MarkFlagRequired("grant")

	return cc.withIssue(cmd, leafDays, func(args []string, lifetime time.Duration) ([]certInfo, error) {
		subject, err := subjectOf(args[0], *owner, *grants)
		if err != nil {
			return nil, err
		}

		ca, bundle, err := cc.authority()
		if err != nil {
			return nil, err
		}

		c, err := ca.Client(subject, lifetime)
		if err != nil {
			return nil, err
		}

		dir := cc.path(clientsDir, url.PathEscape(args[0]))
		return []certInfo{{args[0], dir, c.Expiry}}, write(dir, file{CAFile, bundle}, file{"client.key", c.Key}, file{"client.crt", c.Cert})
	})
}

// subjectOf returns the X.509 subject of a client certificate. It encodes the client's name, owner and grants, for nodes to read.
func subjectOf(name, owner string, grants []string) (pkix.Name, error) {
	subject := pkix.Name{CommonName: name}
	if !clientName.MatchString(name) {
		return subject, cli.UsageErrorf("name %q: use up to 128 letters, digits and characters of ._@/-", name)
	}

	for _, text := range grants {
		g, err := all.Types.ParseGrant(text)
		if err != nil {
			return subject, cli.UsageErrorf("--grant: %w", err)
		}
		subject.OrganizationalUnit = append(subject.OrganizationalUnit, "holdfast:"+g.String())
	}

	if owner != "" {
		subject.OrganizationalUnit = append(subject.OrganizationalUnit, "holdfast-owner:"+owner)
	}
	return subject, nil
}
