package serve

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/http"

	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/servertls"
)

// Options are the settings of a data type on one node.
type Options interface {
	// AddFlags adds the flags of holdfast start and dev. Each is also a YAML key and an environment variable.
	AddFlags(*pflag.FlagSet)
	// Check returns an error that names an invalid flag.
	Check() error
	// Listeners returns the type's ports, also those that have no address.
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

// Listener is a port of a data type. The node opens it, and adds TLS and the limits for strangers. Exactly one of Public,
// Foreign and Signed is set.
type Listener struct {
	// Name is the flag that sets Addr. It is also the listener's name in --plaintext, in metrics and in the ready line.
	Name string
	// Addr is empty if the port stays closed.
	Addr    string
	Public  *PublicPort
	Foreign *ForeignPort
	Signed  *SignedPort
}

// SignedPort serves a protocol over HTTP whose requests are signed with an access key. Its callers need a credential, and have
// limits and quotas, as on the port of --http.
type SignedPort struct {
	// Area is what the protocol gives access to.
	Area access.Area
	// Signature returns the signature of a request, or nil if it has none. Its Verify may call body.
	Signature func(r *http.Request, body func() ([]byte, error)) (*access.Signature, error)
	// Respond handles a request whose context has a principal.
	Respond func(Local, http.ResponseWriter, *http.Request) error
	// Reject answers a request with an error, of Answer or of the node.
	Reject func(http.ResponseWriter, error)
}

// PublicPort serves the Site to anyone, and nothing else. Without its own certificates, it uses the node's certificate.
type PublicPort struct {
	// Routes makes it serve the routes of all types instead of the Site. URL is then Web.PublicURL, unless it is empty.
	Routes bool
	URL    string

	Certificates []servertls.Pair
	// ACME is the same for all ports that use it. The node sets it, and not the data type.
	ACME servertls.ACME
}

// UsesACME reports whether the port gets certificates by ACME.
func (p *PublicPort) UsesACME() bool { return len(p.ACME.Domains) > 0 }

// CertificateFlags are the flags --NAME-cert and --NAME-key of a PublicPort. Errors name them, so each such port must have them.
type CertificateFlags struct {
	listener    string
	certs, keys []string
}

// Add adds the flags for the listener with a name.
func (c *CertificateFlags) Add(f *pflag.FlagSet, listener string) {
	c.listener = listener
	f.StringSliceVar(&c.certs, listener+"-cert", nil, "certificate files for --"+listener+", selected by the name that a visitor asks for")
	f.StringSliceVar(&c.keys, listener+"-key", nil, "key files of --"+listener+"-cert, in the same order")
}

// Check returns an error unless each certificate has a key.
func (c *CertificateFlags) Check() error {
	if len(c.certs) != len(c.keys) {
		return fmt.Errorf("each --%[1]s-cert needs one --%[1]s-key", c.listener)
	}
	return nil
}

// Pairs returns the value for PublicPort.Certificates.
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

// ForeignPort serves a protocol that has no credentials. All its callers act as one API key. Errors name the flags
// --NAME-key-file and --NAME-open, so the type must have them.
type ForeignPort struct {
	// Area is what the protocol gives access to.
	Area access.Area
	// KeyFile has the API key. It is read again when it changes.
	KeyFile string
	// Open admits callers from other machines without a client certificate.
	Open bool
	// Serve starts a server. stop ends it while the shards still have a quorum, and gives up when its context ends.
	Serve func(ForeignEnv) (stop func(context.Context))
}

// ForeignEnv is what a node provides to the server of a ForeignPort.
type ForeignEnv struct {
	Listener net.Listener
	Node     Node
	// Local has the services of the node.
	Local Local
	Log   *slog.Logger
	// Connections is how many connections the server may keep open.
	Connections int
	// Principal returns the principal of all callers. Call it for each command, because the key may change.
	Principal func(context.Context) (*access.Principal, error)
}

// mustAgree is the annotation of MustAgree.
const mustAgree = "holdfast-must-agree"

// MustAgree marks flags that must have the same value on all nodes. Otherwise the cluster is not healthy. Anyone who may read
// its status sees the values.
func MustAgree(flags *pflag.FlagSet, names ...string) {
	for _, name := range names {
		flags.Lookup(name).Annotations = map[string][]string{mustAgree: nil}
	}
}

// Agreed reports whether a flag was passed to MustAgree.
func Agreed(f *pflag.Flag) bool {
	_, marked := f.Annotations[mustAgree]
	return marked
}
