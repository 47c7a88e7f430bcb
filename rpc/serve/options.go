package serve

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
)

// Options is the per-node configuration of a data type.
type Options interface {
	// AddFlags registers the type's flags for holdfast start and holdfast dev. Each flag is also a YAML key and an
	// environment variable.
	AddFlags(*pflag.FlagSet)
	// Check validates the options. Its error must mention the invalid flag.
	Check() error
	// Listeners returns the type's ports, including those that are disabled because they have no address.
	Listeners() []Listener
}

// OptionsOf returns the options of type O that the node was given, or else the defaults.
func OptionsOf[O Options](env Env, defaults func() O) O {
	for _, given := range env.Options {
		if o, ok := given.(O); ok {
			return o
		}
	}
	return defaults()
}

// Listener declares a port of a data type. The node opens the port and adds TLS and the limits for unauthenticated
// clients. Exactly one of Public, ThirdParty, Signed and Password is set.
type Listener struct {
	// Name is the name of the flag that sets Addr. It also identifies the listener in --plaintext, in metrics and in
	// the line that the server prints when it is ready.
	Name string
	// Addr is the listen address, or empty if the port is disabled.
	Addr string
	// Public makes this an unauthenticated HTTP port for browsers.
	Public *PublicPort
	// ThirdParty makes this a port for a third-party protocol that has no authentication of its own.
	ThirdParty *ThirdPartyPort
	// Signed makes this a port for an HTTP protocol with signed requests, such as SQS.
	Signed *SignedPort
	// Password makes this a port for a protocol whose connections log in with a password, such as that of Redis.
	Password *PasswordPort
}

// PasswordPort serves a protocol whose clients send an API key as the password of a connection. The rules of the --grpc port apply: TLS,
// client certificates, --anonymous, and the limits on connections.
type PasswordPort struct {
	// Area is what the protocol gives access to.
	Area access.Area
	// UseTLS is the protocol's error for a client that connects without the TLS that the port requires.
	UseTLS string
	// Serve starts the server. stop is called during shutdown while the shards still have a quorum, and must return
	// when its context is done.
	Serve func(PasswordEnv) (stop func(context.Context))
}

// PasswordEnv is what a node provides to the server of a PasswordPort.
type PasswordEnv struct {
	Listener net.Listener
	Node     Node
	// Local calls the node's operations in-process.
	Local Local
	Log   *slog.Logger
	// Budget is the node's memory for requests in progress.
	Budget *budget.Budget
	// Serving returns an error while clients should use another node, as /readyz does.
	Serving func() error
	// Client returns the client of a connection from Listener.
	Client func(net.Conn) PasswordClient
}

// PasswordClient applies the node's access rules to one connection of a PasswordPort. It is not safe for concurrent use.
type PasswordClient interface {
	// Authenticate returns the principal for a password, which is empty if the client has not sent one. Success lifts the limits
	// for unauthenticated connections.
	Authenticate(ctx context.Context, password string) (*access.Principal, error)
	// Begin admits a batch of requests, or returns an Overloaded error. Until End is called, the requests count toward the quota of the
	// API key, and the connection cannot be evicted. The server must not wait for the client in between.
	Begin(requests int) error
	// End completes a batch that Begin has admitted, and records it in the node's metrics.
	End()
}

// SignedPort serves an HTTP protocol whose requests are signed with an access key. As on the --http port, clients need
// a credential and are subject to limits and quotas.
type SignedPort struct {
	// Area is what the protocol gives access to.
	Area access.Area
	// Signature extracts a request's signature, or returns nil if the request is unsigned. The signature's Verify
	// function may call body.
	Signature func(r *http.Request, body func() ([]byte, error)) (*access.Signature, error)
	// Handle handles an authenticated request. The principal is in the request's context.
	Handle func(Local, http.ResponseWriter, *http.Request) error
	// Reject writes the response for an error, whether it comes from Handle or from the node.
	Reject func(http.ResponseWriter, error)
}

// PublicPort is an HTTP port for browsers. It requires no API key, and serves either the data type's Site or the Type.Routes of all
// types, never both. It uses the node's certificate unless it has its own.
type PublicPort struct {
	// Routes makes the port serve the Type.Routes of all types instead of the Site.
	Routes bool
	// URL is the external base URL of a port with Routes. If it is not empty, it becomes Web.PublicURL.
	URL string

	// Certificates are the port's own certificate and key files, if it has any.
	Certificates []servertls.Pair
	// ACME configures automatic certificates. The node sets this field, not the data type. All ports that use ACME share one configuration.
	ACME servertls.ACME
}

// UsesACME reports whether the port gets certificates by ACME.
func (p *PublicPort) UsesACME() bool { return len(p.ACME.Domains) > 0 }

// CertificateFlags holds the flags --NAME-cert and --NAME-key. Every PublicPort must have them, because error messages
// refer to them.
type CertificateFlags struct {
	listener    string
	certs, keys []string
}

// Add registers the flags for the named listener.
func (c *CertificateFlags) Add(f *pflag.FlagSet, listener string) {
	c.listener = listener
	f.StringSliceVar(&c.certs, listener+"-cert", nil, "certificate files for --"+listener+", selected by the requested host name (SNI)")
	f.StringSliceVar(&c.keys, listener+"-key", nil, "key files of --"+listener+"-cert, in the same order")
}

// Check returns an error unless each certificate has a key.
func (c *CertificateFlags) Check() error {
	if len(c.certs) != len(c.keys) {
		return fmt.Errorf("each --%[1]s-cert needs one --%[1]s-key", c.listener)
	}
	return nil
}

// Pairs returns the certificate files, each paired with its key file, for PublicPort.Certificates.
func (c *CertificateFlags) Pairs() (pairs []servertls.Pair) {
	for i := range min(len(c.certs), len(c.keys)) {
		pairs = append(pairs, servertls.Pair{Cert: c.certs[i], Key: c.keys[i]})
	}
	return pairs
}

// HasCertificates reports whether the port has certificates of its own.
func (p *PublicPort) HasCertificates() bool {
	return p != nil && len(p.Certificates)+len(p.ACME.Domains) > 0
}

// ThirdPartyPort serves a third-party protocol that has no authentication. All its clients act as one API key. The type
// must define the flags --NAME-key-file and --NAME-open, because error messages refer to them.
type ThirdPartyPort struct {
	// Area is what the protocol gives access to.
	Area access.Area
	// KeyFile is the path of the file that contains the API key. The file is reloaded when it changes.
	KeyFile string
	// AllowRemote allows clients on other machines to connect without a client certificate.
	AllowRemote bool
	// Serve starts the server. stop is called during shutdown while the shards still have a quorum, and must return
	// when its context is done.
	Serve func(ThirdPartyEnv) (stop func(context.Context))
}

// ThirdPartyEnv is what a node provides to the server of a ThirdPartyPort.
type ThirdPartyEnv struct {
	Listener net.Listener
	Node     Node
	// Local calls the node's operations in-process.
	Local Local
	Log   *slog.Logger
	// Connections is the maximum number of connections that the server may keep open.
	Connections int
	// Principal returns the principal that all clients act as. Call it for each command, because the key may change.
	Principal func(context.Context) (*access.Principal, error)
}

// clusterWideAnnotation is the key of the pflag annotation that MarkClusterWide sets.
const clusterWideAnnotation = "holdfast-must-agree"

// MarkClusterWide marks flags that must have the same value on all nodes; a mismatch makes the cluster unhealthy. The values
// are visible to anyone who may read the cluster's status.
func MarkClusterWide(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		flags.Lookup(name).Annotations = map[string][]string{clusterWideAnnotation: nil}
	}
}

// IsClusterWide reports whether a flag was passed to MarkClusterWide.
func IsClusterWide(f *pflag.Flag) bool {
	_, marked := f.Annotations[clusterWideAnnotation]
	return marked
}
