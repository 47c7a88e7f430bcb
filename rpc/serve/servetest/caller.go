package servetest

import (
	"context"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Principal returns the principal "key:NAME" of the person NAME, with grants such as "write:flags:shop/*".
func Principal(t testing.TB, name string, grants ...string) *access.Principal {
	t.Helper()
	p := &access.Principal{Name: "key:" + name, Person: name}
	for _, text := range grants {
		g, err := access.ParseGrant(text)
		if err != nil {
			t.Fatal(err)
		}
		p.Grants = append(p.Grants, g)
	}
	return p
}

// Context returns a context with full permissions, for tests that call a service's methods directly.
func Context(t testing.TB) context.Context {
	return access.With(t.Context(), access.Unrestricted(access.LocalName))
}

// Client sends requests to a Cluster as a given principal.
type Client struct {
	Conn    serve.Local
	cluster *Cluster
	ctx     context.Context
}

// As returns a Client that acts as p. Requests sent through the Cluster itself have full permissions.
func (c *Cluster) As(p *access.Principal) Client {
	return Client{serve.Local{Table: c.Conn.Table, Default: p}, c, access.With(c.t.Context(), p)}
}

// REST is like Cluster.REST.
func (c Client) REST(method, path, body string, headers ...string) (int, map[string]any) {
	c.cluster.t.Helper()
	return c.cluster.rest(c.ctx, method, path, body, headers)
}

// Frames is like Cluster.Frames.
func (c Client) Frames(frames ...*pb.PackedFrame) []*pb.FrameResponse {
	c.cluster.t.Helper()
	return c.cluster.frames(c.ctx, frames)
}
