package keys

import (
	"cmp"
	"context"
	"crypto/x509"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// checkCertificate authenticates a client certificate that TLS has already verified. If the catalog has a record for the common
// name, that record's grants replace those embedded in the certificate.
func (s *service) checkCertificate(ctx context.Context, c *x509.Certificate) (*access.Principal, *refresher, error) {
	if !isLabel(c.Subject.CommonName) {
		return nil, nil, rejectCredential("the certificate has no valid common name")
	}

	v, err := s.store.freshSnapshot(ctx)
	if err != nil {
		return nil, nil, err
	}

	p := &access.Principal{Name: idOf(c.Subject.CommonName, true)}
	registered := v.records[p.Name]
	if registered != nil {
		p.Grants = registered.grants
		p.Person = registered.Key.Owner
	} else if p.Grants, p.Person, err = embeddedGrants(c); err != nil {
		return nil, nil, rejectCredential("the certificate has an invalid grant: " + err.Error())
	}

	expires := timestamppb.New(c.NotAfter)
	p.Valid = func() bool {
		r := s.store.current.Load().records[p.Name]
		switch {
		case s.store.isPast(expires):
			return false
		case r == nil:
			return registered == nil
		case r.Key.RevokedAt != nil, s.store.isPast(r.Key.ExpiresAt), !slices.Equal(r.grants, p.Grants), r.Key.Owner != p.Person:
			return false
		}

		r.touch()
		return true
	}

	switch {
	case !p.Valid():
		return nil, s.store.revisionCheck, rejectCredential("the certificate has expired or was revoked")
	case len(p.Grants) == 0:
		return nil, s.store.revisionCheck, rejectCredential("the certificate has no grants: see holdfast key create --certificate")
	}
	return p, nil, nil
}

// embeddedGrants returns the grants and owner that "holdfast cert client" embedded in a certificate. It returns none for node
// certificates, or for certificates from other CAs, because such a CA may let requesters choose their own subject, and so their own grants.
func embeddedGrants(c *x509.Certificate) (grants []access.Grant, owner string, err error) {
	if !slices.Contains(c.Issuer.Organization, "Holdfast") || !slices.Equal(c.ExtKeyUsage, []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}) {
		return nil, "", nil
	}

	var list []string
	for _, unit := range c.Subject.OrganizationalUnit {
		switch label, value, _ := strings.Cut(unit, ":"); label {
		case "holdfast":
			list = append(list, value)
		case "holdfast-owner":
			owner = value
		}
	}

	grants, err = parseGrants(list)
	return grants, cmp.Or(owner, c.Subject.CommonName), err
}
