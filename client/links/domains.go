package links

import (
	"context"
	"iter"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func (s *Service) domains() linkspb.DomainsClient { return linkspb.NewDomainsClient(s.c.Retrying()) }

// CreateDomain adds a domain that is usable immediately, replacing any unverified claim. It is for administrators.
// [linkspb.DomainRequest] describes the settings, of which only Name is required. If the domain exists, the error is a
// client.ErrConflict.
func (s *Service) CreateDomain(ctx context.Context, req *linkspb.DomainRequest) (*linkspb.Domain, error) {
	return s.domains().AddDomain(ctx, req)
}

// ClaimDomain adds a domain that is unusable until [Service.VerifyDomain] succeeds. The [linkspb.Domain] has the TXT record to publish.
func (s *Service) ClaimDomain(ctx context.Context, name string) (*linkspb.Domain, error) {
	return s.domains().ClaimDomain(ctx, &linkspb.DomainName{Name: name})
}

// VerifyDomain checks DNS for the TXT record of a claimed domain, and makes the domain usable. If the record is not there yet, the
// error is a client.ErrConflict.
func (s *Service) VerifyDomain(ctx context.Context, name string) (*linkspb.Domain, error) {
	return s.domains().VerifyDomain(ctx, &linkspb.DomainName{Name: name})
}

// UpdateDomain changes the settings that are set in a [linkspb.DomainRequest]. If there is no such domain, the error is a
// client.ErrNotFound.
func (s *Service) UpdateDomain(ctx context.Context, req *linkspb.DomainRequest) (*linkspb.Domain, error) {
	return s.domains().UpdateDomain(ctx, req)
}

// GetDomain returns a [linkspb.Domain]. If there is no such domain, the error is a client.ErrNotFound.
func (s *Service) GetDomain(ctx context.Context, name string) (*linkspb.Domain, error) {
	return s.domains().GetDomain(ctx, &linkspb.DomainName{Name: name})
}

// ListDomains iterates over all domains, sorted by name. [linkspb.Domain] has their fields.
func (s *Service) ListDomains(ctx context.Context) iter.Seq2[*linkspb.Domain, error] {
	return conn.Pages("", func(token string) ([]*linkspb.Domain, string, error) {
		resp, err := s.domains().ListDomains(ctx, &linkspb.ListDomainsRequest{PageToken: token})
		return resp.GetDomains(), resp.GetNextPageToken(), err
	})
}

// DeleteDomain deletes a domain. The error is a client.ErrConflict if it still has links, and a client.ErrNotFound if there is no
// such domain. The default domain keeps its links: deleting it only removes its name.
func (s *Service) DeleteDomain(ctx context.Context, name string) error {
	_, err := s.domains().DeleteDomain(ctx, &linkspb.DomainName{Name: name})
	return err
}
