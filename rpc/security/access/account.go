package access

import (
	"context"
	"net/netip"

	"google.golang.org/grpc/peer"
)

// Account is the party that is charged for what a request uses on a node: memory, connections and concurrency slots.
//
// Addresses, tickets and write keys cost nothing to obtain, so a limit for each of them would limit nothing. Their accounts are
// public: all of them together get one bounded share of each resource, and divide it among themselves.
type Account struct {
	Name   string
	Public bool
}

// Account returns the account of a principal. A nil principal has a public one.
func (p *Principal) Account() Account {
	return Account{Name: p.Share(), Public: p == nil || p.Public}
}

type accountKey struct{}

// WithAccount returns a context for a request that is charged to an account without having the rights of its principal.
func WithAccount(ctx context.Context, account Account) context.Context {
	return context.WithValue(ctx, accountKey{}, account)
}

// AccountOf returns the account of a request. A client without any credential is known by its network address.
func AccountOf(ctx context.Context) Account {
	p := From(ctx)
	if p != nil && p.Share() != AnonymousName {
		return p.Account()
	}

	if account, ok := ctx.Value(accountKey{}).(Account); ok {
		return account
	}

	var from netip.AddrPort
	if client, ok := peer.FromContext(ctx); ok && client.Addr != nil {
		from, _ = netip.ParseAddrPort(client.Addr.String()) // other networks than TCP have no address
	}

	// A host can use all addresses of its IPv6 /64 network.
	addr := from.Addr().Unmap().WithZone("")
	network := netip.PrefixFrom(addr, min(addr.BitLen(), 64)).Masked()
	return Account{Name: "address:" + network.String(), Public: true}
}

// Visitor returns the principal of a client that has a URL or key that anyone may have. It has no grants, and is charged to the
// account of the request in ctx.
func Visitor(ctx context.Context) *Principal {
	return &Principal{Name: AnonymousName, Founder: AccountOf(ctx).Name, Public: true}
}
