package process

import (
	"context"
	"net"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// thirdPartyShutdownTimeout is how long the servers of third-party protocols, such as beanstalk, may take at shutdown to
// release their connections' resources.
const thirdPartyShutdownTimeout = 4 * time.Second

// port is an open listener of a data type.
type port struct {
	serve.Listener
	socket net.Listener
	stop   func(context.Context) // stops the third-party protocol server; nil until the server has started
}

// openPorts opens the listeners of the data types. On error, it also returns the ones already opened, for the caller to close.
func openPorts(ctx context.Context, cfg *Config, g *guard, files fileBudget) (ports []*port, _ error) {
	for _, l := range cfg.Listeners {
		if l.Addr == "" {
			continue
		}

		socket, err := cfg.Listen(ctx, l.Addr)
		if err != nil {
			return ports, &ListenError{Name: l.Name, Addr: l.Addr, Err: err}
		}
		if l.ThirdParty == nil { // a third-party port is protected later, by protectThirdParty, which needs the API keys
			socket = g.protect(l.Name, socket, files.http)
		}
		ports = append(ports, &port{Listener: l, socket: socket})
	}

	return ports, nil
}

// serveThirdParty starts the servers of third-party protocols that are not based on HTTP. Those without authentication share the given
// connection limit. Close stops them.
func (p *Process) serveThirdParty(g *guard, connections int) error {
	local, err := p.server.Local()
	if err != nil {
		return err
	}

	var foreign []*port
	for _, pt := range p.ports {
		if pt.ThirdParty != nil {
			foreign = append(foreign, pt)
		}
		if pt.Password != nil {
			pt.stop = pt.Password.Serve(p.server.PasswordEnv(pt.Password, pt.socket, g.cfg.needsCredentials(pt.socket)))
		}
	}

	for _, pt := range foreign {
		maxConns, principal := max(connections/len(foreign), 1), p.portPrincipal(g.cfg, pt)
		pt.stop = pt.ThirdParty.Serve(serve.ThirdPartyEnv{
			Listener: g.protectThirdParty(pt, maxConns, p.server, principal),
			Node:     adapter{Node: p.Node}, Local: local, Log: p.log, Connections: maxConns, Principal: principal,
		})
	}
	return nil
}

// Addr returns the address of the serve.Listener with the given name, or "" if it is not open.
func (p *Process) Addr(name string) string {
	for _, pt := range p.ports {
		if pt.Name == name {
			return pt.socket.Addr().String()
		}
	}
	return ""
}

// CloseThirdPartyServers stops the servers of third-party protocols. It is the first step of Close.
func (p *Process) CloseThirdPartyServers(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, thirdPartyShutdownTimeout)
	defer cancel()

	for _, pt := range p.ports {
		if pt.stop != nil {
			pt.stop(ctx)
		}
	}
}

// publicURL returns the base URL of the public routes. Without --public-url, the URL points to a port of this node,
// and given is false.
func publicURL(cfg *Config, api net.Listener, ports []*port) (base string, given bool) {
	for _, l := range cfg.Listeners {
		if l.Public != nil && l.Public.URL != "" {
			return l.Public.URL, true
		}
	}

	name := "http"
	socket := api
	for _, p := range ports {
		if p.Public != nil && p.Public.Routes {
			name = p.Name
			socket = p.socket
		}
	}

	if cfg.UsesTLS(name) {
		return "https://" + advertised(socket, cfg.Advertise), false
	}
	return "http://" + advertised(socket, cfg.Advertise), false
}
