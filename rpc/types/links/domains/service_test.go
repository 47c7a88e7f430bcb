package domains_test

import (
	"context"
	"net"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
)

func TestVerifyDomainRequiresMatchingTXTRecord(t *testing.T) {
	var ds *domains.Domains
	typ := serve.Type{Area: access.Links, State: links.Type.State, Settings: links.Type.Settings, Open: func(env serve.Env) (_ *serve.Service, err error) {
		ds, err = domains.Open(env)
		return &serve.Service{Ops: ds.Ops(func(context.Context, *pb.Domain) {})}, err
	}}

	typ.Services = append(typ.Services, "holdfast.links.v1.Domains")
	c := servetest.New(t, nil, typ)
	defer c.Close()

	client := pb.NewDomainsClient(c.Conn)
	name := &pb.DomainName{Name: "go.example"}
	d, err := client.ClaimDomain(t.Context(), name)
	if err != nil {
		t.Fatal(err)
	}

	for _, tt := range []struct {
		records []string
		err     error
		want    serve.Kind
	}{
		{nil, &net.DNSError{IsNotFound: true}, serve.Conflict},
		{nil, &net.DNSError{IsTimeout: true}, serve.Unavailable},
		{[]string{"holdfast-verification=guessed"}, nil, serve.Conflict},
		{[]string{"other", d.TxtValue}, nil, serve.Kind{}},
	} {
		ds.LookupTXT = func(_ context.Context, name string) ([]string, error) {
			if want := "_holdfast.go.example."; name != want {
				t.Errorf("looked up %s, want %s", name, want)
			}
			return tt.records, tt.err
		}

		_, err := client.VerifyDomain(t.Context(), name)
		if usable := ds.Verified("go.example") != nil; usable != (tt.want == serve.Kind{}) || (!usable && serve.KindOf(err) != tt.want) {
			t.Errorf("records %q: got usable %v and error %v, want error %q", tt.records, usable, err, tt.want.Reason)
		}
	}
}

func TestDomainsHaveTheirOwnCodesAndSettings(t *testing.T) {
	c := servetest.New(t, nil, links.Type)
	defer c.Close()

	const to = `{"long_url": "https://shop.example", `
	for _, tt := range []struct {
		method, path, body string
		status             int
		field              string
		want               any
	}{
		{"POST", "links", to + `"alias": "docs"}`, 200, "domain", ""},
		{"POST", "link-domains", `{"name": "S.example", "default": true}`, 200, "name", "s.example"},
		{"GET", "links/docs?domain=s.example", "", 200, "short_url", "https://s.example/docs"},
		{"POST", "link-domains", `{"name": "t.example", "default": true}`, 409, "", nil},
		{"POST", "link-domains/go.example/claim", "", 200, "verified", false},
		{"POST", "links", to + `"domain": "go.example"}`, 400, "", nil},
		{"POST", "link-domains", `{"name": "go.example", "min_alias_length": 1}`, 200, "verified", true},
		{"PATCH", "link-domains/go.example", `{"base_url": "http://go.example:81/"}`, 200, "min_alias_length", 1.0},
		{"PATCH", "link-domains/go.example", `{"not_found_url": "http://s.example/x"}`, 400, "", nil},
		{"POST", "links", to + `"alias": "x", "domain": "go.example"}`, 200, "short_url", "http://go.example:81/x"},
		{"POST", "links", to + `"alias": "x"}`, 400, "", nil},
		{"GET", "links/x", "", 404, "", nil},
		{"GET", "link-domains?page_size=1", "", 200, "next_page_token", "go.example"},
		{"GET", "link-domains?page_size=1&page_token=go.example", "", 200, "next_page_token", ""},
		{"DELETE", "link-domains/go.example", "", 409, "", nil},
		{"DELETE", "links/x?domain=go.example", "", 200, "", nil},
		{"DELETE", "link-domains/go.example", "", 200, "", nil},
		{"DELETE", "link-domains/s.example", "", 200, "", nil},
		{"GET", "links/docs", "", 200, "domain", ""},
	} {
		if status, respBody := c.REST(tt.method, "/api/v1/"+tt.path, tt.body); status != tt.status || respBody[tt.field] != tt.want {
			t.Errorf("%s %s %s: got %d %v, want %d with %s %v", tt.method, tt.path, tt.body, status, respBody, tt.status, tt.field, tt.want)
		}
	}
}
