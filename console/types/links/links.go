// Package links is the console's section for short links and their domains.
package links

import (
	"context"
	"embed"
	"html/template"
	"net/url"
	"path"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/graph"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

//go:embed *.html
var templates embed.FS

const pageSize, maxHitsPerKind = 50, 4

// Section returns the console section for short links.
func Section() page.Section {
	return page.Section{
		Title: "Links", Area: access.Links, Templates: templates, Search: search,
		Funcs: template.FuncMap{
			"at": urlOf, "newInputs": createFields.Inputs, "linkInputs": editFields.Editor, "domainInputs": domainSettings.Editor,
		},
		Views: []page.View{
			{Path: "links", Title: "Links", Template: "links", Tab: true, Live: page.EverySecond, Load: list},
			{Path: "link-top", Title: "Most visited", Template: "top", Tab: true, Load: mostVisited},
			graph.TrafficView("link-traffic", "traffic",
				graph.Chart{Title: "Visits per second", Query: &graph.Query{Metric: "holdfast_link_visits_total", By: "result"}},
				graph.Chart{Title: "Clicks waiting to be stored", Query: &graph.Query{Metric: "holdfast_link_clicks_waiting"}},
			),
			{Path: "domains", Title: "Domains", Template: "domains", Tab: true, Live: page.Catalog, Load: listDomains},
			{Path: "domain", Title: "Domain", Template: "domain", Load: showDomain},
			{Path: "link", Title: "Link", Template: "link", Live: page.EverySecond, Load: show},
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

// urlOf returns the console URL at which the given view shows the short link l.
func urlOf(view string, l *pb.Link, pairs ...any) string {
	return page.URL(view, append(pairs, "code", l.GetShortCode(), "domain", l.GetDomain())...)
}

// nameOf returns the short URL without its scheme.
func nameOf(l *pb.Link) string { return withoutScheme(l.ShortUrl) }

func withoutScheme(address string) string {
	return strings.TrimPrefix(strings.TrimPrefix(address, "https://"), "http://")
}

// byShortURL resolves text as a short URL, whose scheme and host may be omitted. It returns nil if no link matches.
func byShortURL(ctx context.Context, r *page.Request, text string) (*pb.Link, error) {
	u, _ := url.Parse("http://" + withoutScheme(text)) // u is nil if the text is not a URL
	if u == nil || len(u.Path) < 2 {
		return nil, nil
	}

	host := strings.ToLower(u.Host)
	for _, domain := range slices.Compact([]string{strings.ToLower(u.Hostname()), ""}) {
		l, err := pb.NewLinksClient(r.Conn).Resolve(ctx, &pb.ResolveRequest{ShortCode: path.Base(u.Path), Domain: domain})
		if err == nil && slices.Contains([]string{nameOf(l), l.Domain + "/" + l.ShortCode, r.HTTP.Host + "/" + l.ShortCode}, host+u.Path) {
			return l, nil
		}
		if err := page.IgnoreNotFound(err); err != nil {
			return nil, err
		}
	}

	return nil, nil
}

var filter = form.Fields{{Name: "tag"}, {Name: "user_id"}, {Name: "domain"}}

type linkList struct {
	*pb.SearchResponse
	Filtered bool
}

func list(r *page.Request) (any, error) {
	req := &pb.SearchRequest{Text: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor")}
	if err := filter.Read(r, req); err != nil {
		return nil, err
	}

	d := &linkList{Filtered: req.Text != "" || req.PageToken != "" || len(filter.Flags(req)) > 0}
	r.Go("the links", func(ctx context.Context) (err error) { // not Request.GoRequired: keep the form, so that a bad filter can be corrected
		d.SearchResponse, err = pb.NewLinksClient(r.Conn).Search(ctx, req)
		r.Expensive = req.Text != "" || (len(d.GetLinks()) < pageSize && d.GetNextPageToken() != "") // both cases require a scan
		return err
	})

	var pasted *pb.Link
	if req.PageToken == "" && len(filter.Flags(req)) == 0 {
		r.Go("the link with this short URL", func(ctx context.Context) (err error) {
			pasted, err = byShortURL(ctx, r, req.Text)
			return err
		})
	}

	err := r.Wait()
	if d.SearchResponse != nil {
		d.Links = withFirst(pasted, d.Links)
	}
	return d, err
}

// withFirst returns links with first moved or added to the front. If first is nil, it returns links unchanged.
func withFirst(first *pb.Link, links []*pb.Link) []*pb.Link {
	if first == nil {
		return links
	}
	return append([]*pb.Link{first}, slices.DeleteFunc(links, func(l *pb.Link) bool { return l.ShortUrl == first.ShortUrl })...)
}

func mostVisited(r *page.Request) (any, error) {
	summary, err := page.Load(r, pb.NewLinksClient(r.Conn).Summarize, &pb.SearchRequest{PageSize: pageSize})
	if err != nil {
		return nil, err
	}

	summary.Tags = summary.Tags[:min(len(summary.Tags), pageSize)]
	summary.Domains = summary.Domains[:min(len(summary.Domains), pageSize)]
	return summary, nil
}

// search finds links by code, short URL, text or owner, and domains by a part of their names.
func search(r *page.Request, text string) (hits []page.Hit, err error) {
	var (
		exact        *pb.Link
		found, owned *pb.SearchResponse
		domains      *pb.ListDomainsResponse
	)

	client := pb.NewLinksClient(r.Conn)
	r.Go("codes", func(ctx context.Context) (err error) { // exact lookup: a text search may stop before it reaches an old link
		if strings.Contains(text, "/") {
			exact, err = byShortURL(ctx, r, text)
			return err
		}
		exact, err = client.Resolve(ctx, &pb.ResolveRequest{ShortCode: text})
		return page.IgnoreNotFound(err)
	})

	r.Go("texts", page.IntoIfFound(&found, client.Search, &pb.SearchRequest{Text: text, PageSize: maxHitsPerKind}))

	if r.Principal.May(access.Read, access.Links, text) {
		r.Go("owners", page.IntoIfFound(&owned, client.Search, &pb.SearchRequest{UserId: text, PageSize: 1}))
	}

	domainsReq := &pb.ListDomainsRequest{Text: text, PageSize: maxHitsPerKind}
	r.Go("domains", page.IntoIfFound(&domains, pb.NewDomainsClient(r.Conn).ListDomains, domainsReq))

	err = r.Wait()
	for _, l := range withFirst(exact, found.GetLinks()) {
		hits = append(hits, page.Hit{Kind: "Link", Title: nameOf(l) + " → " + l.LongUrl, URL: urlOf("link", l)})
	}

	if len(owned.GetLinks()) > 0 {
		hits = append(hits, page.Hit{Kind: "Links", Title: "Links of " + text, URL: page.URL("links", "user_id", text)})
	}

	for _, d := range domains.GetDomains() {
		hits = append(hits, page.Hit{Kind: "Domain", Title: d.Name, URL: page.URL("domain", "name", d.Name)})
	}
	return hits, err
}
