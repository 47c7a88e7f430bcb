package links

import (
	"cmp"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

var domainSettings = form.Fields{
	{Name: "base_url", Label: "Short URLs begin with"},
	{Name: "root_url", Label: "Target for /", Help: "If empty, / counts as an unknown code."},
	{Name: "not_found_url", Label: "Target for unknown codes", Help: "If empty, visitors get status 404."},
	{Name: "code_length", Label: "Length of random codes"},
	{Name: "min_alias_length", Label: "Shortest chosen code"},
	{Name: "max_alias_length", Label: "Longest chosen code"},
	{Name: "not_found_page", Label: "Page for status 404", Help: "HTML, at most 32 KiB. Its scripts do not run.", Long: true},
}

func listDomains(r *page.Request) (any, error) {
	req := &pb.ListDomainsRequest{Text: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}
	return page.Load(r, pb.NewDomainsClient(r.Conn).ListDomains, req)
}

func domainName(r *page.Request) *pb.DomainName { return &pb.DomainName{Name: r.Get("name")} }

func showDomain(r *page.Request) (any, error) {
	r.Title = cmp.Or(r.Get("name"), r.Title)

	return page.Load(r, pb.NewDomainsClient(r.Conn).GetDomain, domainName(r))
}

func domainOutcome(message, verb string, d *pb.Domain, flags ...string) page.Done {
	name := d.GetName()
	return page.Done{Message: message + name, Command: form.Command("link domain "+verb, flags, name), To: page.URL("domain", "name", name)}
}

func addDomain(r *page.Request) (page.Done, error) {
	if r.Get("use") == "claim" {
		d, err := pb.NewDomainsClient(r.Conn).ClaimDomain(r.Context(), domainName(r))
		return domainOutcome("Claimed ", "claim", d), err
	}

	req := &pb.DomainRequest{Name: r.Get("name"), Default: r.Get("use") == "default"}
	d, err := pb.NewDomainsClient(r.Conn).AddDomain(r.Context(), req)
	return domainOutcome("Added ", "add", d, form.Fields{{Name: "default"}}.Flags(req)...), err
}

func verifyDomain(r *page.Request) (page.Done, error) {
	d, err := pb.NewDomainsClient(r.Conn).VerifyDomain(r.Context(), domainName(r))
	return domainOutcome("Verified ", "verify", d), err
}

func updateDomain(r *page.Request) (page.Done, error) {
	client := pb.NewDomainsClient(r.Conn)
	d, err := client.GetDomain(r.Context(), domainName(r))
	if err != nil {
		return page.Done{}, err
	}

	req := &pb.DomainRequest{Name: d.Name}
	if _, err := domainSettings.Edit(r, d, req); err != nil {
		return page.Done{}, err
	}

	_, err = client.UpdateDomain(r.Context(), req)
	return domainOutcome("Saved ", "update", d, domainSettings.Flags(req)...), err
}

func planRemoveDomain(r *page.Request) (page.Plan, error) {
	d, err := pb.NewDomainsClient(r.Conn).GetDomain(r.Context(), domainName(r))
	name := d.GetName()
	effect := "The domain and its settings are deleted. It must have no links."
	if d.GetDefault() {
		effect = "The default domain loses its name and keeps its links. Their short URLs change."
	}
	return page.Plan{Title: "Delete the domain " + name, Steps: []string{effect}, Command: form.Command("link domain delete", nil, name), Button: "Delete", Name: name}, err
}

func removeDomain(r *page.Request) (page.Done, error) {
	_, err := pb.NewDomainsClient(r.Conn).DeleteDomain(r.Context(), domainName(r))
	return page.Done{Message: "Deleted " + r.Get("name"), To: "domains"}, err
}
