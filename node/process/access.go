package process

import (
	"context"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"strings"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/rpc"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// needsCredentials reports whether the clients of a listener must authenticate. The client's address is not considered,
// because it may be a proxy's.
func (c *Config) needsCredentials(l net.Listener) bool {
	return c.Auth || !isLoopback(l)
}

func isLoopback(l net.Listener) bool {
	addr, err := netip.ParseAddrPort(l.Addr().String())
	return err == nil && addr.Addr().IsLoopback()
}

// auth determines which listeners require credentials.
func (c *Config) auth(grpc, http net.Listener, ports []*port) (rpc.Auth, error) {
	for _, p := range ports {
		if p.ThirdParty != nil && c.needsCredentials(p.socket) && p.ThirdParty.KeyFile == "" && len(c.Anonymous) == 0 {
			return rpc.Auth{}, fmt.Errorf("clients of --%[1]s cannot send credentials: pass an API key for them with --%[1]s-key-file", p.Name)
		}
	}

	if len(c.Anonymous) > 0 {
		c.Node.Logger.Warn("clients without a credential have the grants of --anonymous", "grants", fmt.Sprint(c.Anonymous))
	}
	return rpc.Auth{GRPC: c.needsCredentials(grpc), HTTP: c.needsCredentials(http), Anonymous: c.Anonymous}, nil
}

// NeedsCredentials reports whether clients of the gRPC or HTTP listener need credentials.
func (p *Process) NeedsCredentials() bool { return p.auth.GRPC || p.auth.HTTP }

// portPrincipal returns a function that looks up the principal of a port for a third-party protocol, such as beanstalk. The
// clients of such a port cannot send credentials, so they all act as this principal.
func (p *Process) portPrincipal(cfg *Config, foreignPort *port) func(context.Context) (*access.Principal, error) {
	if foreignPort.ThirdParty.KeyFile != "" {
		return (&keyFile{path: foreignPort.ThirdParty.KeyFile, server: p.server, log: p.log.With("flag", "--"+foreignPort.Name+"-key-file")}).principal
	}

	required := cfg.needsCredentials(foreignPort.socket)
	return func(ctx context.Context) (*access.Principal, error) {
		return p.server.Authenticate(ctx, access.Credential{}, required)
	}
}

// keyFileTTL is how long the contents of a key file are cached.
const keyFileTTL = time.Second

// keyFile is a file that contains an API key. It may be missing at startup, because keys are created in a running cluster.
type keyFile struct {
	path    string
	server  *rpc.Server
	log     *slog.Logger
	last    atomic.Pointer[cachedKey]
	failing atomic.Bool
}

// cachedKey is the result of reading a key file at a given time.
type cachedKey struct {
	key string
	err error
	at  time.Time
}

func (f *keyFile) read() *cachedKey {
	if r := f.last.Load(); r != nil && time.Since(r.at) < keyFileTTL {
		return r
	}

	text, err := os.ReadFile(f.path)
	r := &cachedKey{key: strings.TrimSpace(string(text)), at: time.Now()}

	if err != nil {
		r.err = serve.Errorf(serve.Unauthenticated, "%v", err)
	} else if r.key == "" {
		r.err = serve.Errorf(serve.Unauthenticated, "the file is empty")
	}

	f.last.Store(r)
	return r
}

// principal returns the principal of the key. The principal is valid only while the file contains that key.
func (f *keyFile) principal(ctx context.Context) (_ *access.Principal, err error) {
	defer func() {
		if !f.failing.Swap(err != nil) && err != nil {
			f.log.Warn("a port rejects all commands: check its key file", "error", err)
		}
	}()

	r := f.read()
	if r.err != nil {
		return nil, r.err
	}

	p, err := f.server.Authenticate(ctx, access.Credential{Token: r.key}, true)
	if serve.KindOf(err) == serve.Exhausted { // rate-limited after too many failed attempts
		err = serve.Errorf(serve.Unauthenticated, "%v", err)
	}
	if err != nil {
		return nil, err
	}

	bound := *p
	bound.Valid = func() bool { return f.read().key == r.key && (p.Valid == nil || p.Valid()) }
	return &bound, nil
}
