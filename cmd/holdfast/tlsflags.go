package main

import (
	"cmp"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/security/cert"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
	"github.com/holdfastdb/holdfast/rpc/security/strangers"
)

// Lower limits would refuse ordinary clients.
const minAddressConnections, minAddressRate = 16, 10

// tlsFlags are the settings that protect the listeners of a node.
type tlsFlags struct {
	dir, cert, key, clientCA string
	publicCerts, publicKeys  []string
	acme                     servertls.ACME
	insecure, optional       bool
	plaintext                []string
	beanstalkOpen            bool
	limits                   strangers.Limits
}

func (t *tlsFlags) add(f *pflag.FlagSet) {
	f.StringVar(&t.dir, "tls-dir", "", "directory with ca.crt, node.crt and node.key, as holdfast cert node writes it; reloaded when they change")
	f.StringVar(&t.cert, "tls-cert", "", "file with the node's certificate and its chain, instead of --tls-dir")
	f.StringVar(&t.key, "tls-key", "", "file with the key of --tls-cert")
	f.StringVar(&t.clientCA, "tls-client-ca", "", "file with the CAs of client certificates")
	f.BoolVar(&t.optional, "tls-optional", false, "also accept gRPC and HTTP without TLS, while clients move to TLS")
	f.BoolVar(&t.insecure, "insecure", false, "serve other machines without TLS; they still need credentials")
	f.StringSliceVar(&t.plaintext, "plaintext", nil, "listeners that stay without TLS: redirect, beanstalk or both")
	f.StringSliceVar(&t.publicCerts, "redirect-cert", nil, "certificate files for --redirect, selected by the name that a visitor asks for")
	f.StringSliceVar(&t.publicKeys, "redirect-key", nil, "key files of --redirect-cert, in the same order")
	f.StringSliceVar(&t.acme.Domains, "acme-domains", nil, "domains for which --redirect gets certificates by ACME; accepts the terms of the CA")
	f.StringVar(&t.acme.Cache, "acme-cache", "", "directory for the keys and certificates of --acme-domains, shared by the nodes that serve them")
	f.StringVar(&t.acme.Email, "acme-email", "", "contact address for the ACME account")
	f.StringVar(&t.acme.Directory, "acme-directory", "", "URL of the ACME directory (default Let's Encrypt)")
	f.BoolVar(&t.beanstalkOpen, "beanstalk-open", false, "let everyone who reaches --beanstalk use its key, without a client certificate")
	f.IntVar(&t.limits.Connections, "address-connections", strangers.DefaultConnections, "connections of one IP address to a port; a quarter of them without a credential")
	f.IntVar(&t.limits.Rate, "address-rate", strangers.DefaultRate, "requests per second without a credential from one IP address to a port")
}

func (t *tlsFlags) check() error {
	enabled, public := t.dir != "" || t.cert != "", len(t.publicCerts)+len(t.acme.Domains) > 0
	switch {
	case t.dir != "" && t.cert+t.key != "":
		return cli.UsageErrorf("use either --tls-dir, or --tls-cert and --tls-key; also check $HOLDFAST_TLS_CERT and $HOLDFAST_TLS_KEY")
	case (t.cert == "") != (t.key == ""):
		return cli.UsageErrorf("--tls-cert and --tls-key need each other")
	case !enabled && (t.clientCA != "" || t.optional):
		return cli.UsageErrorf("--tls-client-ca and --tls-optional need a certificate: add --tls-dir, or --tls-cert and --tls-key")
	case enabled && t.insecure:
		return cli.UsageErrorf("--insecure turns TLS off, but the node has a certificate: remove one of them, or accept both with --tls-optional")
	case slices.ContainsFunc(t.plaintext, func(name string) bool { return name != "redirect" && name != "beanstalk" }):
		return cli.UsageErrorf("--plaintext %s: use redirect, beanstalk or both", strings.Join(t.plaintext, ","))
	case len(t.publicCerts) != len(t.publicKeys):
		return cli.UsageErrorf("each --redirect-cert needs one --redirect-key")
	case public && slices.Contains(t.plaintext, "redirect"):
		return cli.UsageErrorf("--plaintext redirect contradicts --redirect-cert and --acme-domains: remove one of them")
	case (len(t.acme.Domains) == 0) != (t.acme.Cache == ""):
		return cli.UsageErrorf("--acme-domains and --acme-cache need each other")
	case t.limits.Connections < minAddressConnections:
		return cli.UsageErrorf("--address-connections must be at least %d", minAddressConnections)
	case t.limits.Rate < minAddressRate:
		return cli.UsageErrorf("--address-rate must be at least %d", minAddressRate)
	}
	for _, domain := range t.acme.Domains {
		if !strings.Contains(domain, ".") || strings.ContainsAny(domain, ":/@* ") || net.ParseIP(domain) != nil {
			return cli.UsageErrorf("--acme-domains %q: use a domain without scheme, port and wildcard, such as go.example.com", domain)
		}
	}
	return nil
}

// tlsConfig converts the flags that have passed tlsFlags.check.
func (c *serverConfig) tlsConfig() process.TLS {
	t := &c.tls
	files := servertls.Config{Node: servertls.Pair{Cert: t.cert, Key: t.key}, ClientCA: t.clientCA, ACME: t.acme}
	if t.dir != "" {
		files.Node = servertls.Pair{Cert: filepath.Join(t.dir, cert.NodeCertFile), Key: filepath.Join(t.dir, cert.NodeKeyFile)}
		files.ClientCA = cmp.Or(t.clientCA, filepath.Join(t.dir, cert.CAFile))
	}
	for i, path := range t.publicCerts {
		files.Public = append(files.Public, servertls.Pair{Cert: path, Key: t.publicKeys[i]})
	}
	return process.TLS{Config: files, Optional: t.optional, Plaintext: t.plaintext, BeanstalkCertificates: exposed(c.beanstalk) && !t.beanstalkOpen}
}

// exposed reports whether other machines can reach a listener. An empty address means that there is no listener.
func exposed(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return addr != "" && host != "localhost" && !net.ParseIP(host).IsLoopback()
}

// checkTLS returns an error if a listener would be unprotected although no flag says so.
func (c *serverConfig) checkTLS() error {
	if err := c.tls.check(); err != nil {
		return err
	}
	t := c.tlsConfig()
	for _, a := range []struct{ flag, addr, advice string }{
		{"grpc", c.grpc, "--insecure if the network is private"},
		{"http", c.http, "--insecure if the network is private"},
		{"beanstalk", c.beanstalk, "--plaintext beanstalk or --insecure if the network is private"},
		{"redirect", c.redirect, "--redirect-cert, --acme-domains, or --plaintext redirect if a proxy ends TLS"},
	} {
		if exposed(a.addr) && !t.Secures(a.flag) && !c.tls.insecure && !slices.Contains(t.Plaintext, a.flag) {
			return cli.UsageErrorf("--%s %s would serve plain text to other machines: add --tls-dir (see holdfast cert), or %s", a.flag, a.addr, a.advice)
		}
	}
	switch {
	case t.HasPublic() && c.redirect == "":
		return cli.UsageErrorf("--redirect-cert and --acme-domains are for the public listener: add --redirect")
	case t.BeanstalkCertificates && (!t.Secures("beanstalk") || t.ClientCA == ""):
		return cli.UsageErrorf("--beanstalk %s would lend its key to everyone who reaches it: "+
			"use TLS with client certificates (--tls-dir or --tls-client-ca), or add --beanstalk-open if a firewall protects the port", c.beanstalk)
	}
	return nil
}

// warn logs each protection that is turned off.
func (t *tlsFlags) warn(log *slog.Logger) {
	if t.insecure {
		log.Warn("TLS is turned off by --insecure: everyone on the network can read and change keys and data in transit")
	}
	if t.optional {
		log.Warn("clients may connect without TLS: remove --tls-optional when all use it")
	}
	for _, name := range t.plaintext {
		log.Warn("a listener has no TLS because of --plaintext", "listener", name)
	}
	if t.beanstalkOpen {
		log.Warn("everyone who reaches the beanstalk port can use its key, because of --beanstalk-open")
	}
}

// joinSecretOfTLSDir returns the path of the join secret in --tls-dir, or "". A node that has a secret keeps it, so that
// an existing cluster can begin to use --tls-dir.
func (c *serverConfig) joinSecretOfTLSDir() string {
	path := filepath.Join(c.tls.dir, cert.JoinSecretFile)
	_, offered := os.Stat(path)
	_, kept := os.Stat(filepath.Join(c.data, cert.JoinSecretFile))
	if c.tls.dir == "" || os.IsNotExist(offered) || kept == nil || (!c.bootstrap && len(c.join) == 0) {
		return ""
	}
	return path
}
