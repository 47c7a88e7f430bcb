package domains

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"net"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Ops returns the operations of the Domains gRPC service. They call onNewBaseURL when a verified domain gets a new base URL.
func (ds *Domains) Ops(onNewBaseURL func(context.Context, *pb.Domain)) []serve.Op {
	ds.onNewBaseURL = onNewBaseURL
	const get = pb.Domains_GetDomain_FullMethodName
	return []serve.Op{
		serve.Handled("AddDomain", 0, serve.Admin, serve.ConfigChange, ds.add).WithAuditDiff(get),
		serve.OnAll(serve.Handled("ClaimDomain", 0, serve.Write, serve.ConfigChange, ds.claim).WithAuditDiff(get), ds.names),
		serve.OnAll(serve.Handled("VerifyDomain", 0, serve.Write, serve.ConfigChange, ds.verify).WithAuditDiff(get), ds.names),
		serve.Handled("UpdateDomain", 0, serve.Admin, serve.ConfigChange, ds.update).WithAuditDiff(get),
		serve.OnAll(serve.Handled("GetDomain", 0, serve.Read, serve.Traffic, ds.get), ds.names).Filtered(),
		serve.Handled("ListDomains", 0, serve.Read, serve.Traffic, ds.list).Filtered(),
		serve.Handled("DeleteDomain", 0, serve.Admin, serve.ConfigChange, ds.remove).WithAuditDiff(get),
	}
}

func errNoDomain(name string) error { return fsm.Errorf(fsm.NotFound, "no domain %s", name) }

// find returns the named domain, which must not be modified.
func (ds *Domains) find(ctx context.Context, name string) (*pb.Domain, error) {
	name, err := hostName(name)
	if err != nil {
		return nil, err
	}

	if err := ds.settings.Await(ctx, name); err != nil {
		return nil, err
	}

	s, found := ds.settings.Get(name)
	if !found {
		return nil, errNoDomain(name)
	}
	return s.Value, nil
}

// put stores the domain that next returns; see serve.Settings.Update. If a verified domain gets a new base URL, put warns the client about
// links and fallback URLs that now lead back to this service.
func (ds *Domains) put(ctx context.Context, name string, next func(old *pb.Domain) (*pb.Domain, error)) (*pb.Domain, error) {
	before := ds.Verified(name)
	d, err := ds.settings.Update(ctx, name, next)
	if err == nil && d.Verified && d.BaseUrl != before.GetBaseUrl() {
		ds.onNewBaseURL(ctx, d)
		readable := tenant.From(ctx, access.Read, access.Links)
		for _, other := range ds.settings.All() {
			if readable.Has(other.Name) && (Serves(d, other.Value.RootUrl) || Serves(d, other.Value.NotFoundUrl)) {
				serve.Warnf(ctx, "root_url or not_found_url of %s leads to %s, and is no longer used", other.Name, d.BaseUrl)
			}
		}
	}
	return d, err
}

func (ds *Domains) add(ctx context.Context, req *pb.DomainRequest) (*pb.Domain, error) {
	name, err := hostName(req.Name)
	if err != nil {
		return nil, err
	}

	return ds.put(ctx, name, func(old *pb.Domain) (*pb.Domain, error) {
		if old.GetVerified() {
			return nil, fsm.Errorf(fsm.Conflict, "the domain %s already exists: update it instead", name)
		}
		if other := ds.Default().Name; req.Default && other != "" {
			return nil, fsm.Errorf(fsm.Conflict, "the default domain is %s: delete that name first; its links are kept", other)
		}

		d := &pb.Domain{Name: name, Default: req.Default, Verified: true}
		return d, ds.configure(d, req)
	})
}

func (ds *Domains) update(ctx context.Context, req *pb.DomainRequest) (*pb.Domain, error) {
	name, err := hostName(req.Name)
	if err != nil {
		return nil, err
	}

	return ds.put(ctx, name, func(old *pb.Domain) (*pb.Domain, error) {
		if old == nil {
			return nil, errNoDomain(name)
		}
		if req.Default && !old.Default {
			return nil, serve.Invalidf("%s has its own codes and cannot become the default domain: delete it and add it again", name)
		}

		d := proto.CloneOf(old)
		return d, ds.configure(d, req)
	})
}

// maxPageBytes limits the size of a domain's not_found_page.
const maxPageBytes = 32 << 10

// configure checks the settings of a request and copies them to d.
func (ds *Domains) configure(d *pb.Domain, req *pb.DomainRequest) error {
	err := cmp.Or(
		ds.setURL(d, "base_url", &d.BaseUrl, req.BaseUrl),
		ds.setURL(d, "root_url", &d.RootUrl, req.RootUrl),
		ds.setURL(d, "not_found_url", &d.NotFoundUrl, req.NotFoundUrl),
		serve.CheckLongText("not_found_page", req.GetNotFoundPage(), maxPageBytes),
	)

	d.BaseUrl = strings.TrimRight(d.BaseUrl, "/")
	d.NotFoundPage = *cmp.Or(req.NotFoundPage, &d.NotFoundPage)
	d.CodeLength = *cmp.Or(req.CodeLength, &d.CodeLength)
	d.MinAliasLength = *cmp.Or(req.MinAliasLength, &d.MinAliasLength)
	d.MaxAliasLength = *cmp.Or(req.MaxAliasLength, &d.MaxAliasLength)
	setDefaults(d)

	switch {
	case err != nil:
		return err
	case d.CodeLength < MinCode || d.CodeLength > MaxCode:
		return serve.Invalidf("code_length %d: use %d to %d", d.CodeLength, MinCode, MaxCode)
	case d.MinAliasLength > d.MaxAliasLength || d.MaxAliasLength > MaxAlias:
		return serve.Invalidf("aliases of %d to %d characters: use a range within 1 to %d", d.MinAliasLength, d.MaxAliasLength, MaxAlias)
	}
	return nil
}

// setURL sets a URL field of d if value is not nil. value is the new URL, or "" to clear it. The base URL must point to the domain
// itself, and the other URLs must not point to this service.
func (ds *Domains) setURL(d *pb.Domain, name string, field, value *string) error {
	if value == nil || *value == "" {
		*field = *cmp.Or(value, field)
		return nil
	}

	text, err := target.Canonical(*value)
	if err != nil {
		return serve.Invalidf("%s: %v", name, err)
	}

	host, _ := target.Host(text)
	switch isBase := field == &d.BaseUrl; {
	case isBase && (host != d.Name || strings.ContainsAny(text, "?#") || len(text) > serve.MaxFieldBytes):
		return serve.Invalidf("base_url: use a short URL of this domain without a query, such as http://%s:8080", d.Name)
	case !isBase && (Serves(d, text) || (host != d.Name && Serves(ds.Verified(host), text))):
		return serve.Invalidf("%s leads back to %s, a domain of this service: use another host", name, host)
	}

	*field = text
	return nil
}

// claim stores an unverified domain with the TXT record that will prove its ownership. If the domain exists, claim returns
// it unchanged.
func (ds *Domains) claim(ctx context.Context, req *pb.DomainName) (*pb.Domain, error) {
	name, err := hostName(req.Name)
	if err != nil {
		return nil, err
	}

	if old, found := ds.settings.Get(name); found {
		return old.Value, nil
	}

	if caller := tenant.From(ctx, access.Write, access.Links); !caller.All() {
		owns := func(s serve.Setting[*pb.Domain]) bool { return caller.Owns(ds.GrantName(s.Name)) }
		if err := ds.settings.CheckFairShare(owns); err != nil {
			return nil, err
		}
	}

	d := &pb.Domain{Name: name, TxtName: "_holdfast." + name, TxtValue: "holdfast-verification=" + rand.Text()}
	setDefaults(d)
	stored, err := ds.settings.Put(ctx, name, d, 0)
	return stored.Value, err
}

// verify marks a claimed domain as verified if DNS has its TXT record.
func (ds *Domains) verify(ctx context.Context, req *pb.DomainName) (*pb.Domain, error) {
	d, err := ds.find(ctx, req.Name)
	if err != nil || d.Verified {
		return d, err
	}

	records, err := ds.LookupTXT(ctx, d.TxtName+".") // the dot keeps the resolver from trying its search domains
	if dns, ok := errors.AsType[*net.DNSError](err); err != nil && (!ok || !dns.IsNotFound) {
		return nil, serve.Errorf(serve.Unavailable, "cannot read the TXT record %s: %v", d.TxtName, err)
	}
	if !slices.Contains(records, d.TxtValue) {
		return nil, fsm.Errorf(fsm.Conflict, "%s has no TXT record %q: add it, wait until the DNS has it, and verify again", d.TxtName, d.TxtValue)
	}

	return ds.put(ctx, d.Name, func(old *pb.Domain) (*pb.Domain, error) {
		if old.GetTxtValue() != d.TxtValue {
			return nil, fsm.Errorf(fsm.Conflict, "the domain %s has changed during its verification: verify it again", d.Name)
		}

		verified := proto.CloneOf(old)
		verified.Verified = true
		verified.TxtName = ""
		verified.TxtValue = ""
		return verified, nil
	})
}

func (ds *Domains) get(ctx context.Context, req *pb.DomainName) (*pb.Domain, error) {
	return ds.find(ctx, req.Name)
}

func (ds *Domains) list(ctx context.Context, req *pb.ListDomainsRequest) (*pb.ListDomainsResponse, error) {
	pageSize, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	resp := new(pb.ListDomainsResponse)
	size := 0

	text := strings.ToLower(req.Text)
	readable := tenant.From(ctx, access.Read, access.Links)
	for _, s := range ds.settings.All() {
		if !strings.Contains(s.Name, text) || (!s.Value.Default && !readable.Has(s.Name)) {
			continue
		}

		resp.Total++
		switch {
		case s.Name <= req.PageToken: // on an earlier page
		case len(resp.Domains) < pageSize && size < serve.MaxPageBytes:
			resp.Domains = append(resp.Domains, s.Value)
			size += proto.Size(s.Value)
		default:
			resp.NextPageToken = resp.Domains[len(resp.Domains)-1].Name
		}
	}

	return resp, nil
}

func (ds *Domains) remove(ctx context.Context, req *pb.DomainName) (*pb.DeleteDomainResponse, error) {
	name, err := hostName(req.Name)
	if err != nil {
		return nil, err
	}

	// Only Settings.Delete can report a missing domain, because an earlier attempt may have deleted it.
	d, err := ds.find(ctx, name)
	if err != nil && serve.CodeOf(err) != fsm.NotFound {
		return nil, err
	}

	if d != nil && !d.Default {
		_, total, err := shards.ScanAll(ctx, ds.node, &pb.Scan{Domain: &d.Name, Limit: 1})
		if err != nil {
			return nil, err
		}
		if total > 0 {
			return nil, fsm.Errorf(fsm.Conflict, "the domain %s still has links (%d): delete them first", d.Name, total)
		}
	}

	return &pb.DeleteDomainResponse{}, ds.settings.Delete(ctx, name)
}

// Cap returns the limit on the number of domains, for metrics.
func (ds *Domains) Cap() serve.Cap { return ds.settings.Cap("link_domains", catalog.MaxSettings) }
