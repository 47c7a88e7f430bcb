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

// Address returns the address and port of the client, or "". Only a trusted proxy can name another client than itself, whose port
// is then 0.
func Address(ctx context.Context) string {
	if p, ok := peer.FromContext(ctx); ok {
		return p.Addr.String()
	}
	return ""
}

// Actor describes the caller for histories, with its name and address. A caller without a credential can choose both.
func Actor(ctx context.Context) string {
	md, _ := metadata.FromIncomingContext(ctx)
	if p := access.From(ctx); p.HasCredential() {
		name := p.Name
		if v := md.Get("holdfast-actor"); len(v) > 0 && v[0] != "" {
			name += fmt.Sprintf(" for %q", v[0][:min(len(v[0]), 64)])
		}
		return strings.TrimSpace(name + " " + Address(ctx))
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

// ChangeCatalog executes a catalog command.
func ChangeCatalog[R any](ctx context.Context, n Node, call fsm.Call) (R, error) {
	body, err := n.Catalog(ctx, call)
	if err != nil {
		var none R
		return none, err
	}
	return catalog.Decode[R](body)
}

// AskCatalog runs a catalog query.
func AskCatalog[R any](ctx context.Context, n Node, call fsm.Call) (R, error) {
	var none R
	results, _, err := n.Query(ctx, CatalogGroup, []fsm.Call{call})
	if err != nil {
		return none, err
	}

	if err := results[0].Err(); err != nil {
		return none, err
	}
	return catalog.Decode[R](results[0].Body)
}

// InCatalog executes a command or query of a data type's state machine in the catalog's group. Unlike ChangeCatalog, it
// does not wait for all nodes.
func InCatalog[R any, P message.Of[R]](ctx context.Context, n Node, typeID, op uint8, q proto.Message) (P, error) {
	if message.HasUnknown(q.ProtoReflect()) { // replicas would stop at an unknown field
		return nil, Invalidf("the request has a field that this node does not know")
	}

	body, err := codec.Marshal(q)
	if err != nil {
		return nil, err
	}

	var out fsm.FrameOutcome
	if calls := []fsm.Call{{Type: typeID, Op: op, Body: body}}; op >= FirstQuery {
		out.Results, _, err = n.Query(ctx, CatalogGroup, calls)
	} else {
		out, err = n.Do(ctx, CatalogGroup, calls)
	}

	if err != nil {
		return nil, err
	}
	if body, err = Only(out); err != nil {
		return nil, err
	}

	r := P(new(R))
	return r, r.UnmarshalVT(body)
}

// founderMark is between the names of a key and of the tenant that has created it, in the result of Author.
const founderMark = " of "

// Author returns the name of the caller, to store with what it sets up. It is empty until all nodes can read it there.
// For a key that a tenant has created, it also names the tenant, which could otherwise hide things by revoking that key.
func Author(ctx context.Context, n Node) string {
	p := access.From(ctx)
	switch {
	case p == nil || !AllHaveLevel(n, fsm.SharesLevel):
		return ""
	case p.Founder != "":
		return p.Name + founderMark + p.Founder
	}
	return p.Name
}

// NamesIn returns the principals in a result of Author.
func NamesIn(author string) []string {
	names := []string{author}
	for at := range author { // the name of a certificate may contain the mark, so try each one
		if founder, ok := strings.CutPrefix(author[at:], founderMark); ok {
			names = append(names, author[:at], founder)
		}
	}
	return names
}
