// Package links is the console's section for short links.
package links

import (
	"context"
	"embed"

	"github.com/holdfastdb/holdfast/rpc/access"
	"github.com/holdfastdb/holdfast/rpc/console/page"
	pb "github.com/holdfastdb/holdfast/rpc/pb/links"
)

//go:embed *.html
var templates embed.FS

// Section returns the section.
func Section() page.Section {
	return page.Section{
		Title: "Links", Area: access.Links, Templates: templates,
		Views:   []page.View{{Path: "links", Title: "Links", Template: "links", Live: page.Numbers, Load: list}},
		Actions: []page.Action{{Path: "link-create", Do: create}, {Path: "link-delete", Plan: planRemove, Do: remove}},
	}
}

func list(r *page.Request) (any, error) {
	var found *pb.SearchResponse
	r.Need(func(ctx context.Context) (err error) {
		found, err = pb.NewLinksClient(r.Conn).Search(ctx, &pb.SearchRequest{Text: r.Get("q"), PageSize: 50, PageToken: r.Get("cursor")})
		return err
	})
	err := r.Wait()
	return found, err
}

func create(r *page.Request) (page.Done, error) {
	l, err := pb.NewLinksClient(r.Conn).Create(r.Context(), &pb.CreateRequest{LongUrl: r.Get("url"), Alias: r.Get("alias")})
	if err != nil {
		return page.Done{}, err
	}
	return page.Done{Message: "Created " + l.ShortUrl, Command: page.Command("link", "create", l.LongUrl, "--alias", l.ShortCode)}, nil
}

func planRemove(r *page.Request) (page.Plan, error) {
	code := r.Get("code")
	return page.Plan{
		Title: "Delete the link " + code, Steps: []string{"The link stops working, and its code can be used again."},
		Command: page.Command("link", "delete", code, "--domain", r.Get("domain")), Button: "Delete", Name: code,
	}, nil
}

func remove(r *page.Request) (page.Done, error) {
	_, err := pb.NewLinksClient(r.Conn).Delete(r.Context(), &pb.DeleteRequest{ShortCode: r.Get("code"), Domain: r.Get("domain")})
	return page.Done{Message: "Deleted " + r.Get("code")}, err
}
