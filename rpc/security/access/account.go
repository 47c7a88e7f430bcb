package access

import (
	"context"
	"net/netip"

	"google.golang.org/grpc/peer"
)

// Account is the party that is charged for what a request uses on a node: memory, connections and concurrency slots.
//
// Addresses, tickets and write keys are free to obtain, so a limit per credential would be useless. Accounts based on them are therefore
// marked Public, and all public accounts together are limited to one fair share of each resource.
type Account struct {
	Name   string
	Public bool
}

// Account returns the account that p is charged to. The account of a nil principal is public.
func (p *Principal) Account() Account {
	return Account{Name: p.AccountName(), Public: p == nil || p.Public}
}

type accountKey struct{}

// WithAccount returns a context whose request is charged to account. It does not confer the grants of the account's principal.
func WithAccount(ctx context.Context, account Account) context.Context {
	return context.WithValue(ctx, accountKey{}, account)
}

// AccountOf returns the account that a request is charged to. An unauthenticated client is identified by its network address.
func AccountOf(ctx context.Context) Account {
	p := From(ctx)
	if p != nil && p.AccountName() != AnonymousName {
		return p.Account()
	}

	if account, ok := ctx.Value(accountKey{}).(Account); ok {
		return account
	}

	var from netip.AddrPort
	if client, ok := peer.FromContext(ctx); ok && client.Addr != nil {
		from, _ = netip.ParseAddrPort(client.Addr.String()) // non-TCP networks have no address
	}

	// A host can use all addresses of its IPv6 /64 network.
	addr := from.Addr().Unmap().WithZone("")
	network := netip.PrefixFrom(addr, min(addr.BitLen(), 64)).Masked()
	return Account{Name: "address:" + network.String(), Public: true}
}

// Visitor returns the principal for a client that presents a public URL or key. The principal has no grants and is charged to the
// account of the request in ctx.
func Visitor(ctx context.Context) *Principal {
	return &Principal{Name: AnonymousName, Founder: AccountOf(ctx).Name, Public: true}
}
