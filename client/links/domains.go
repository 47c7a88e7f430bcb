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
type Domains struct{ api pb.DomainsClient }

// Domains returns the client for managing domains.
func (l *Links) Domains() *Domains { return &Domains{pb.NewDomainsClient(l.c.Retrying())} }

// Add adds a domain that is usable immediately.
func (d *Domains) Add(ctx context.Context, req *DomainRequest) (*Domain, error) {
	return d.api.AddDomain(ctx, req)
}

// Claim adds a domain that is unusable until Verify succeeds. The result has the TXT record to publish.
func (d *Domains) Claim(ctx context.Context, name string) (*Domain, error) {
	return d.api.ClaimDomain(ctx, &pb.DomainName{Name: name})
}

// Verify checks DNS for the TXT record of a claimed domain, and makes the domain usable if the record is there.
func (d *Domains) Verify(ctx context.Context, name string) (*Domain, error) {
	return d.api.VerifyDomain(ctx, &pb.DomainName{Name: name})
}

// Update changes the fields of a domain that are set in req.
func (d *Domains) Update(ctx context.Context, req *DomainRequest) (*Domain, error) {
	return d.api.UpdateDomain(ctx, req)
}

// Get returns a domain. If there is none, the error is an ErrNotFound.
func (d *Domains) Get(ctx context.Context, name string) (*Domain, error) {
	return d.api.GetDomain(ctx, &pb.DomainName{Name: name})
}

// List iterates over all domains, sorted by name. It stops after the first error.
func (d *Domains) List(ctx context.Context) iter.Seq2[*Domain, error] {
	return conn.Pages("", func(token string) ([]*Domain, string, error) {
		resp, err := d.api.ListDomains(ctx, &pb.ListDomainsRequest{PageToken: token})
		return resp.GetDomains(), resp.GetNextPageToken(), err
	})
}

// Delete deletes a domain that has no links. The default domain is never removed: deleting it only clears its name.
func (d *Domains) Delete(ctx context.Context, name string) error {
	_, err := d.api.DeleteDomain(ctx, &pb.DomainName{Name: name})
	return err
}
