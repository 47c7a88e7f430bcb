package main

import (
	"cmp"
	"fmt"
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
	"github.com/holdfastdb/holdfast/rpc/security/preauth"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Minimums of --address-connections and --address-rate. Lower limits would reject ordinary clients.
const minAddressConnections, minAddressRate = 16, 10

// tlsFlags are the settings that protect the listeners of a node.
type tlsFlags struct {
	dir, cert, key, clientCA string
	insecure, optional       bool
	plaintext                []string
	limits                   preauth.Limits
	acme                     servertls.ACME
}

func (t *tlsFlags) add(f *pflag.FlagSet, listeners []serve.Listener) {
	f.StringVar(&t.dir, "tls-dir", "", "directory with ca.crt, node.crt and node.key, as holdfast cert node writes it; reloaded when they change")
	f.StringVar(&t.cert, "tls-cert", "", "file with the node's certificate and its chain, instead of --tls-dir")
	f.StringVar(&t.key, "tls-key", "", "file with the key of --tls-cert")
	f.StringVar(&t.clientCA, "tls-client-ca", "", "file with the CAs of client certificates")
	f.BoolVar(&t.optional, "tls-optional", false, "also accept gRPC and HTTP without TLS, while clients move to TLS")
	f.BoolVar(&t.insecure, "insecure", false, "serve other machines without TLS; they still need credentials")
	f.StringSliceVar(&t.plaintext, "plaintext", nil, "listeners that stay without TLS: "+strings.Join(namesOf(listeners), ", "))
	f.StringSliceVar(&t.acme.Domains, "acme-domains", nil, "domains for which --redirect and --public get certificates by ACME; accepts the terms of the CA")
	f.StringVar(&t.acme.Cache, "acme-cache", "", "directory for the keys and certificates of --acme-domains, shared by the nodes that serve them")
	f.StringVar(&t.acme.Email, "acme-email", "", "contact address for the ACME account")
	f.StringVar(&t.acme.Directory, "acme-directory", "", "URL of the ACME directory (default Let's Encrypt)")
	f.IntVar(&t.limits.Connections, "address-connections", preauth.DefaultConnections, "maximum connections per IP address and port; a quarter of them may be unauthenticated")
	f.IntVar(&t.limits.Rate, "address-rate", preauth.DefaultRate, "maximum unauthenticated requests per second per IP address and port")
}

func namesOf(listeners []serve.Listener) (names []string) {
	for _, l := range listeners {
		names = append(names, l.Name)
	}
	return names
}

// check validates the TLS flags. names lists the listener names that --plaintext accepts.
func (t *tlsFlags) check(names []string) error {
	enabled := t.dir != "" || t.cert != ""
	switch {
	case t.dir != "" && t.cert+t.key != "":
		return cli.UsageErrorf("use either --tls-dir, or --tls-cert and --tls-key; also check $HOLDFAST_TLS_CERT and $HOLDFAST_TLS_KEY")
	case (t.cert == "") != (t.key == ""):
		return cli.UsageErrorf("--tls-cert and --tls-key need each other")
	case !enabled && (t.clientCA != "" || t.optional):
		return cli.UsageErrorf("--tls-client-ca and --tls-optional need a certificate: add --tls-dir, or --tls-cert and --tls-key")
	case enabled && t.insecure:
		return cli.UsageErrorf("--insecure turns TLS off, but the node has a certificate: remove one of them, or accept both with --tls-optional")
	case slices.ContainsFunc(t.plaintext, func(name string) bool { return !slices.Contains(names, name) }):
		return cli.UsageErrorf("--plaintext %s: use %s or several of them", strings.Join(t.plaintext, ","), strings.Join(names, ", "))
	case t.limits.Connections < minAddressConnections:
		return cli.UsageErrorf("--address-connections must be at least %d", minAddressConnections)
	case t.limits.Rate < minAddressRate:
		return cli.UsageErrorf("--address-rate must be at least %d", minAddressRate)
	case (len(t.acme.Domains) == 0) != (t.acme.Cache == ""):
		return cli.UsageErrorf("--acme-domains and --acme-cache need each other")
	}

	for _, domain := range t.acme.Domains {
		if !strings.Contains(domain, ".") || strings.ContainsAny(domain, ":/@* ") || net.ParseIP(domain) != nil {
			return cli.UsageErrorf("--acme-domains %q: use a domain without scheme, port and wildcard, such as go.example.com", domain)
		}
	}
	return nil
}

// addACME applies the ACME settings to the public listeners that should get their certificates through ACME.
func (t *tlsFlags) addACME(listeners []serve.Listener) {
	mayUse := func(l serve.Listener) bool {
		return l.Public != nil && l.Addr != "" && !slices.Contains(t.plaintext, l.Name)
	}
	hasRedirect := slices.ContainsFunc(listeners, func(l serve.Listener) bool { return mayUse(l) && !l.Public.Routes })

	for _, l := range listeners {
		if !mayUse(l) {
			continue
		}

		// If --redirect can use the ACME domains, they may be meant for it alone. In that case, leave --public on plaintext if it is
		// on loopback or --insecure is set, because a proxy in front of it expects plaintext.
		mayBePlain := !exposed(l.Addr) || t.insecure
		if l.Public.Routes && hasRedirect && mayBePlain {
			continue
		}
		l.Public.ACME = t.acme
	}
}

// tlsConfig converts the TLS flags to a process.TLS. The flags must already have passed tlsFlags.check.
func (c *serverConfig) tlsConfig() process.TLS {
	t := &c.tls
	files := servertls.Config{Node: servertls.Pair{Cert: t.cert, Key: t.key}, ClientCA: t.clientCA}
	if t.dir != "" {
		files.Node = servertls.Pair{Cert: filepath.Join(t.dir, cert.NodeCertFile), Key: filepath.Join(t.dir, cert.NodeKeyFile)}
		files.ClientCA = cmp.Or(t.clientCA, filepath.Join(t.dir, cert.CAFile))
	}
	return process.TLS{Config: files, Optional: t.optional, Plaintext: t.plaintext}
}

// exposed reports whether other machines can reach a listener. An empty address means that there is no listener.
func exposed(addr string) bool {
	host, _, _ := net.SplitHostPort(addr)
	return addr != "" && host != "localhost" && !net.ParseIP(host).IsLoopback()
}

// checkTLS returns an error if a listener would serve plaintext without a flag that explicitly allows it.
func (c *serverConfig) checkTLS() error {
	if err := c.tls.check(namesOf(c.listeners())); err != nil {
		return err
	}
	usesACME := func(l serve.Listener) bool { return l.Public != nil && l.Public.UsesACME() }
	if len(c.tls.acme.Domains) > 0 && !slices.ContainsFunc(c.listeners(), usesACME) {
		return cli.UsageErrorf("--acme-domains is for the public listeners: add --redirect or --public, without --plaintext for it")
	}

	const private = "--insecure if the network is private"
	errs := []error{c.checkSecured("grpc", c.grpc, private), c.checkSecured("http", c.http, private)}
	for _, l := range c.listeners() {
		if l.Public != nil {
			errs = append(errs, c.checkPublic(l))
		} else {
			errs = append(errs, c.checkSecured(l.Name, l.Addr, "--plaintext "+l.Name+" or "+private), c.checkThirdPartyListener(l))
		}
	}
	return cmp.Or(errs...)
}

// usesTLS reports whether the client-facing listener with the given name uses TLS.
func (c *serverConfig) usesTLS(listener string) bool {
	return (&process.Config{TLS: c.tlsConfig(), Listeners: c.listeners()}).UsesTLS(listener)
}

// checkSecured returns an error if the listener configured by flag would serve plaintext to other machines without explicit
// permission. advice completes the error message with the alternatives to --tls-dir.
func (c *serverConfig) checkSecured(flag, addr, advice string) error {
	if exposed(addr) && !c.usesTLS(flag) && !c.tls.insecure && !slices.Contains(c.tls.plaintext, flag) {
		return cli.UsageErrorf("--%s %s would serve plain text to other machines: add --tls-dir (see holdfast cert), or %s", flag, addr, advice)
	}
	return nil
}

func (c *serverConfig) checkPublic(l serve.Listener) error {
	switch hasOwnCerts := l.Public.HasCertificates(); {
	case hasOwnCerts && slices.Contains(c.tls.plaintext, l.Name):
		return cli.UsageErrorf("--plaintext %[1]s contradicts --%[1]s-cert: remove one of them", l.Name)
	case hasOwnCerts && l.Addr == "":
		return cli.UsageErrorf("--%[1]s-cert is for a public listener: add --%[1]s", l.Name)
	}
	return c.checkSecured(l.Name, l.Addr, fmt.Sprintf("--%[1]s-cert, --acme-domains, or --plaintext %[1]s if a proxy terminates TLS", l.Name))
}

// checkThirdPartyListener validates a listener for a third-party protocol. Its clients send no credentials, and act with the listener's own API
// key. A listener that other machines can reach must therefore require client certificates, unless --NAME-open is set.
func (c *serverConfig) checkThirdPartyListener(l serve.Listener) error {
	verifiesClients := c.usesTLS(l.Name) && c.tlsConfig().ClientCA != ""
	if l.ThirdParty != nil && exposed(l.Addr) && !l.ThirdParty.AllowRemote && !verifiesClients {
		return cli.UsageErrorf("--%[1]s %[2]s would lend its key to everyone who reaches it: "+
			"use TLS with client certificates (--tls-dir or --tls-client-ca), or add --%[1]s-open if a firewall protects the port", l.Name, l.Addr)
	}
	return nil
}

// warn logs each protection that is turned off.
func (t *tlsFlags) warn(log *slog.Logger, listeners []serve.Listener) {
	if t.insecure {
		log.Warn("TLS is turned off by --insecure: everyone on the network can read and change keys and data in transit")
	}
	if t.optional {
		log.Warn("clients may connect without TLS: remove --tls-optional when all use it")
	}

	for _, name := range t.plaintext {
		log.Warn("a listener has no TLS because of --plaintext", "listener", name)
	}

	for _, l := range listeners {
		if l.ThirdParty != nil && l.ThirdParty.AllowRemote {
			log.Warn("everyone who reaches a port can use its key", "flag", "--"+l.Name+"-open")
		}
	}
}

// joinSecretOfTLSDir returns the path of the join secret in --tls-dir, or "" if the node should not use one from there. A secret that
// is already in the data directory takes precedence, so that an existing cluster can adopt --tls-dir.
func (c *serverConfig) joinSecretOfTLSDir() string {
	path := filepath.Join(c.tls.dir, cert.JoinSecretFile)
	_, tlsDirErr := os.Stat(path)
	_, dataDirErr := os.Stat(filepath.Join(c.data, cert.JoinSecretFile))
	if c.tls.dir == "" || os.IsNotExist(tlsDirErr) || dataDirErr == nil || (!c.bootstrap && len(c.join) == 0) {
		return ""
	}
	return path
}
