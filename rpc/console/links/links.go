// Package links is the console's section for short links and their domains.
package links

import (
	"context"
	"embed"
	"html/template"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/access"
	"github.com/holdfastdb/holdfast/rpc/console/form"
	"github.com/holdfastdb/holdfast/rpc/console/graph"
	"github.com/holdfastdb/holdfast/rpc/console/page"
	pb "github.com/holdfastdb/holdfast/rpc/pb/links"
)

//go:embed *.html
var templates embed.FS

const pageSize, hitsOfKind = 50, 4

// Section returns the section.
func Section() page.Section {
	return page.Section{
		Title: "Links", Area: access.Links, Templates: templates, Search: search,
		Funcs: template.FuncMap{
			"at": urlOf, "newInputs": creatable.Inputs, "linkInputs": editable.Editor, "domainInputs": domainSettings.Editor,
		},
		Views: []page.View{
			{Path: "links", Title: "Links", Template: "links", Tab: true, Live: page.Numbers, Load: list},
			{Path: "link-traffic", Title: "Traffic", Template: "traffic", Tab: true, Live: page.Numbers, Shared: true, Load: traffic},
			{Path: "domains", Title: "Domains", Template: "domains", Tab: true, Live: page.Catalog, Load: listDomains},
			{Path: "domain", Title: "Domain", Template: "domain", Load: showDomain},
			{Path: "link", Title: "Link", Template: "link", Live: page.Numbers, Load: show},
			{Path: "link-edit", Title: "Link", Template: "edit", Load: showSettings},
			{Path: "link-qr", Title: "QR code", Load: qrCode},
			{Path: "link-csv", Title: "Clicks", Load: clicksFile},
		},
		Actions: []page.Action{
			{Path: "link-create", Do: create},
			{Path: "link-update", Do: update},
			{Path: "link-switch", Do: setActive},
			{Path: "link-takedown", Plan: planTakeDown, Do: takeDown},
			{Path: "link-delete", Plan: planRemove, Do: remove},
			{Path: "domain-add", Do: addDomain},
			{Path: "domain-verify", Do: verifyDomain},
			{Path: "domain-update", Do: updateDomain},
			{Path: "domain-delete", Plan: planRemoveDomain, Do: removeDomain},
		},
	}
}

// urlOf returns the URL of a view of a link.
func urlOf(path string, l *pb.Link, pairs ...any) string {
	return page.URL(path, append(pairs, "code", l.GetShortCode(), "domain", l.GetDomain())...)
}

// nameOf returns the short URL without its scheme.
func nameOf(l *pb.Link) string {
	return strings.TrimPrefix(strings.TrimPrefix(l.ShortUrl, "https://"), "http://")
}

var filter = form.Fields{{Name: "tag"}, {Name: "user_id"}, {Name: "domain"}}

type linkList struct {
	*pb.SearchResponse
	Filtered bool
}

func list(r *page.Request) (any, error) {
	q := &pb.SearchRequest{Text: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}
	if err := filter.Read(r, q); err != nil {
		return nil, err
	}
	d := &linkList{Filtered: q.Text != "" || q.PageToken != "" || len(filter.Flags(q)) > 0}
	r.Go("the links", func(ctx context.Context) (err error) { // so that a bad filter can be corrected
		d.SearchResponse, err = pb.NewLinksClient(r.Conn).Search(ctx, q)
		r.Costly = q.Text != "" || len(d.GetLinks()) < pageSize && d.GetNextPageToken() != "" // a scan
		return err
	})
	return d, r.Wait()
}

func traffic(r *page.Request) (any, error) {
	charts := graph.Draw(r,
		graph.Chart{Title: "Visits per second", Query: &graph.Query{Metric: "holdfast_link_visits_total", By: "result"}},
		graph.Chart{Title: "Clicks waiting to be stored", Query: &graph.Query{Metric: "holdfast_link_clicks_waiting"}},
	)
	return charts, r.Wait()
}

// search finds links by code, text or owner, and domains by a part of their names.
func search(r *page.Request, text string) (hits []page.Hit, err error) {
	var (
		exact        *pb.Link
		found, owned *pb.SearchResponse
		domains      *pb.ListDomainsResponse
	)
	client := pb.NewLinksClient(r.Conn)
	r.Go("codes", func(ctx context.Context) (err error) { // a search by text may end before it reaches an old link
		exact, err = client.Resolve(ctx, &pb.ResolveRequest{ShortCode: text})
		return page.UnlessAbsent(err)
	})
	r.Go("texts", func(ctx context.Context) (err error) {
		found, err = client.Search(ctx, &pb.SearchRequest{Text: text, PageSize: hitsOfKind})
		return page.UnlessAbsent(err)
	})
	if r.Principal.May(access.Read, access.Links, text) {
		r.Go("owners", func(ctx context.Context) (err error) {
			owned, err = client.Search(ctx, &pb.SearchRequest{UserId: text, PageSize: 1})
			return page.UnlessAbsent(err)
		})
	}
	r.Go("domains", func(ctx context.Context) (err error) {
		domains, err = pb.NewDomainsClient(r.Conn).ListDomains(ctx, &pb.ListDomainsRequest{Text: text, PageSize: hitsOfKind})
		return page.UnlessAbsent(err)
	})
	err = r.Wait()
	for _, l := range append([]*pb.Link{exact}, found.GetLinks()...) {
		if l != nil && (l == exact || l.ShortUrl != exact.GetShortUrl()) {
			hits = append(hits, page.Hit{Kind: "Link", Title: nameOf(l) + " → " + l.LongUrl, URL: urlOf("link", l)})
		}
	}
	if len(owned.GetLinks()) > 0 {
		hits = append(hits, page.Hit{Kind: "Links", Title: "Links of " + text, URL: page.URL("links", "user_id", text)})
	}
	for _, d := range domains.GetDomains() {
		hits = append(hits, page.Hit{Kind: "Domain", Title: d.Name, URL: page.URL("domain", "name", d.Name)})
	}
	return hits, err
}
