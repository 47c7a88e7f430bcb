package serve

import (
	"context"
	"fmt"
	"strings"

	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// ClientAddress returns the client's host:port, or "" if it is unknown. Only a trusted proxy can report a client address
// other than its own; the port is then 0.
func ClientAddress(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok {
		return p.Addr.String()
	}
	return ""
}

// Actor describes the client by name and address, for change histories. An unauthenticated client can spoof both.
func Actor(ctx context.Context) string {
	md, _ := metadata.FromIncomingContext(ctx)
	if p := access.From(ctx); p.HasCredential() {
		name := p.Name
		if v := md.Get("holdfast-actor"); len(v) > 0 && v[0] != "" {
			name += fmt.Sprintf(" for %q", v[0][:min(len(v[0]), 64)])
		}
		return strings.TrimSpace(name + " " + ClientAddress(ctx))
	}

	var parts []string
	if v := md.Get("holdfast-actor"); len(v) > 0 && v[0] != "" {
		parts = append(parts, v[0][:min(len(v[0]), 128)])
	}

	if v := md.Get("x-forwarded-for"); len(v) > 0 {
		parts = append(parts, v[0][:min(len(v[0]), 128)])
	} else if p, ok := peer.FromContext(ctx); ok {
		parts = append(parts, p.Addr.String())
	}
	return strings.Join(parts, " ")
}

// CatalogChange is a step of a request (see StepCaller) that reads the catalog and then executes one command in it. A retry must
// skip the read if the command has been executed, because it could reject the request for its own effect, as in "not found" after a deletion.
type CatalogChange struct {
	// Executed is true if an earlier attempt has executed the command. Commit then ignores its argument.
	Executed bool

	node    Node
	caller  Caller
	outcome fsm.FrameOutcome
}

// BeginChange starts the next step with the given name, and looks for the result of an earlier attempt.
func BeginChange(ctx context.Context, n Node, name string) (c *CatalogChange, err error) {
	c = &CatalogChange{node: n, caller: StepCaller(ctx, n, name)}
	if !c.caller.IsRetry {
		return c, nil
	}

	c.outcome, err = proposeInCatalog(ctx, c.caller, CallID{Number: 1, ReplayOnly: true}, fsm.Noop())
	c.Executed = c.outcome.Code != fsm.Expired
	return c, err
}

// Commit executes the command, waits until all live nodes have applied it, and returns its result.
func (c *CatalogChange) Commit(ctx context.Context, call fsm.Call) (body []byte, err error) {
	if !c.Executed {
		if c.outcome, err = proposeInCatalog(ctx, c.caller, CallID{Number: 1}, call); err != nil {
			return nil, err
		}
	}

	if body, err = SingleResult(c.outcome); err == nil {
		c.node.AwaitCatalogPropagation(ctx, c.outcome.Index)
	}
	return body, err
}

// proposeInCatalog proposes a catalog command through c. It gives up after RequestTimeout.
func proposeInCatalog(ctx context.Context, c Caller, id CallID, call fsm.Call) (fsm.FrameOutcome, error) {
	if c.Idempotent { // otherwise c uses Node.Do, which has this limit itself
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, RequestTimeout)
		defer cancel()
	}
	return c.Propose(ctx, CatalogGroup, id, call)
}

// QueryCatalog runs a linearizable catalog query and decodes its result.
func QueryCatalog[R any](ctx context.Context, n Node, call fsm.Call) (R, error) {
	body, err := Execute(ctx, n, CatalogGroup, call)
	if err != nil {
		var none R
		return none, err
	}
	return catalog.Decode[R](body)
}

// ExecuteInCatalog executes a command or query on a data type's state machine in the catalog group (Type.Catalog). A command
// is a step of the request in ctx, named after its operation. Unlike a CatalogChange, it does not wait for all nodes to apply it.
func ExecuteInCatalog[R any, P message.Pointer[R]](ctx context.Context, n Node, typeID, op uint8, req proto.Message) (P, error) {
	if message.HasUnknownFields(req.ProtoReflect()) { // replicas would halt on an unknown field
		return nil, Invalidf("the request has a field that this node does not know")
	}

	body, err := codec.Marshal(req)
	if err != nil {
		return nil, err
	}

	var out fsm.FrameOutcome
	calls := []fsm.Call{{Type: typeID, Op: op, Body: body}}
	if op >= FirstQuery {
		out.Results, _, err = n.Query(ctx, CatalogGroup, calls)
	} else {
		out, err = proposeInCatalog(ctx, StepCaller(ctx, n, fmt.Sprint(typeID, ".", op)), CallID{Number: 1}, calls[0])
	}
	if err != nil {
		return nil, err
	}

	if body, err = SingleResult(out); err != nil {
		return nil, err
	}

	resp := P(new(R))
	return resp, resp.UnmarshalVT(body)
}

// founderSeparator joins the two parts of an Author result: the name of an API key, and the name of the tenant that created the key.
const founderSeparator = " of "

// Author returns the principal's name, to be stored with a resource that the request creates. It returns "" until the
// cluster has reached fsm.FairShareLevel, because older nodes cannot read the stored name. For an API key that a tenant
// created, the result also includes the tenant's name. Otherwise the tenant could hide that it created a resource by revoking the key.
func Author(ctx context.Context, n Node) string {
	p := access.From(ctx)
	switch {
	case p == nil || !AllHaveLevel(n, fsm.FairShareLevel):
		return ""
	case p.Founder != "":
		return p.Name + founderSeparator + p.Founder
	}
	return p.Name
}

// AuthorNames returns every principal name that a result of Author may refer to.
func AuthorNames(author string) []string {
	names := []string{author}
	for at := range author { // a certificate's name may itself contain the separator, so try every occurrence
		if founder, ok := strings.CutPrefix(author[at:], founderSeparator); ok {
			names = append(names, author[:at], founder)
		}
	}
	return names
}
