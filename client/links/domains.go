package links

import (
	"context"
	"iter"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// A domain and its settings. domains.proto describes their fields.
type (
	Domain        = pb.Domain
	DomainRequest = pb.DomainRequest
)

// Domains manages the domains of short links. It is safe for concurrent use.
type Domains struct {
	c   *conn.Conn
	api pb.DomainsClient
}

// Domains returns the API of domains.
func (l *Links) Domains() *Domains { return &Domains{l.c, pb.NewDomainsClient(l.c)} }

// Add adds a domain that can be used at once.
func (d *Domains) Add(ctx context.Context, q *DomainRequest) (*Domain, error) {
	return conn.Call(ctx, d.c, conn.NotIdempotent, d.api.AddDomain, q)
}

// Claim adds a domain that can be used after Verify. The result has the TXT record to publish.
func (d *Domains) Claim(ctx context.Context, name string) (*Domain, error) {
	return conn.Call(ctx, d.c, conn.NotIdempotent, d.api.ClaimDomain, &pb.DomainName{Name: name})
}

// Verify looks for the TXT record of a claimed domain.
func (d *Domains) Verify(ctx context.Context, name string) (*Domain, error) {
	return conn.Call(ctx, d.c, conn.Idempotent, d.api.VerifyDomain, &pb.DomainName{Name: name})
}

// Update changes the fields of a domain that are set in q.
func (d *Domains) Update(ctx context.Context, q *DomainRequest) (*Domain, error) {
	return conn.Call(ctx, d.c, conn.NotIdempotent, d.api.UpdateDomain, q)
}

// Get returns a domain. If there is none, the error is an ErrNotFound.
func (d *Domains) Get(ctx context.Context, name string) (*Domain, error) {
	return conn.Call(ctx, d.c, conn.ReadOnly, d.api.GetDomain, &pb.DomainName{Name: name})
}

// List yields all domains by name. It ends after the first error.
func (d *Domains) List(ctx context.Context) iter.Seq2[*Domain, error] {
	return conn.Pages("", func(token string) ([]*Domain, string, error) {
		r, err := conn.Call(ctx, d.c, conn.ReadOnly, d.api.ListDomains, &pb.ListDomainsRequest{PageToken: token})
		return r.GetDomains(), r.GetNextPageToken(), err
	})
}

// Delete deletes a domain that has no links. The default domain only loses its name.
func (d *Domains) Delete(ctx context.Context, name string) error {
	_, err := conn.Call(ctx, d.c, conn.NotIdempotent, d.api.DeleteDomain, &pb.DomainName{Name: name})
	return err
}
