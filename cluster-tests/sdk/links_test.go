package sdk_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
)

func TestLinksAreCreatedResolvedChangedAndDeleted(t *testing.T) {
	c, _ := dialCluster(t, 0)
	l := c.Links()

	ctx := t.Context()
	const first, second = "https://example.com/first", "https://example.com/second"
	for name, alias := range map[string]string{"an alias": "handbook", "a drawn code": ""} {
		t.Run(name, func(t *testing.T) {
			created, err := l.Create(ctx, first, &links.CreateOptions{Alias: alias})
			if err != nil || created.ShortCode == "" || (alias != "" && created.ShortCode != alias) {
				t.Fatalf("create: %v, %v", created, err)
			}

			code := created.ShortCode
			if _, err := l.Create(ctx, second, &links.CreateOptions{Alias: code}); !errors.Is(err, client.ErrConflict) {
				t.Errorf("create it again: %v, want an ErrConflict", err)
			}

			if got, err := l.Get(ctx, code, nil); err != nil || got.LongURL != first {
				t.Errorf("resolve: %v, %v, want %s", got, err, first)
			}
			if _, err := l.Update(ctx, code, &links.UpdateOptions{LongURL: second}); err != nil {
				t.Errorf("update: %v", err)
			}
			if got, err := l.Get(ctx, code, nil); err != nil || got.LongURL != second {
				t.Errorf("resolve after the update: %v, %v, want %s", got, err, second)
			}
			if err := l.Delete(ctx, code, nil); err != nil {
				t.Errorf("delete: %v", err)
			}

			if _, err := l.Get(ctx, code, nil); !errors.Is(err, client.ErrNotFound) {
				t.Errorf("resolve after the deletion: %v, want an ErrNotFound", err)
			}
		})
	}
}

func TestLinksBatchCreateSearchAndErase(t *testing.T) {
	c, _ := dialCluster(t, 0)
	l := c.Links()
	ctx := t.Context()

	batch := []links.BatchItem{{URL: "nonsense"}}
	var got, want []string
	for i := range 7 {
		want = append(want, fmt.Sprint("https://example.com/", i))
		batch = append(batch, links.BatchItem{URL: want[i], Options: &links.CreateOptions{UserID: t.Name()}})
	}

	failed := func(r links.BatchResult) bool { return r.Err != nil }
	r, err := l.CreateBatch(ctx, batch, nil)
	if err != nil || len(r) != 8 || !errors.Is(r[0].Err, client.ErrInvalid) || slices.ContainsFunc(r[1:], failed) {
		t.Fatalf("got %v, %v, want 1 link rejected and 7 created", r, err)
	}

	for link, err := range l.List(ctx, &links.ListOptions{UserID: t.Name(), PageSize: 2}) {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, link.LongURL)
	}

	if slices.Sort(got); !slices.Equal(got, want) {
		t.Errorf("found %v, want %v", got, want)
	}
	if n, err := l.EraseUser(ctx, t.Name()); n != 7 || err != nil {
		t.Errorf("erased %d links, %v, want 7", n, err)
	}
}

func TestLinkDomainsAreClaimedAddedChangedAndDeleted(t *testing.T) {
	c, _ := dialCluster(t, 0)
	l := c.Links()
	ctx := t.Context()

	const name = "sdk.example"
	if d, err := l.ClaimDomain(ctx, name); err != nil || d.Verified || d.TxtValue == "" {
		t.Fatalf("claim: %v, %v, want a TXT record to publish", d, err)
	}

	if d, err := l.CreateDomain(ctx, &linkspb.DomainRequest{Name: name}); err != nil || !d.Verified {
		t.Fatalf("add: %v, %v, want a verified domain", d, err)
	}
	if _, err := l.UpdateDomain(ctx, &linkspb.DomainRequest{Name: name, CodeLength: new(uint32(5))}); err != nil {
		t.Fatal(err)
	}

	lengths := make(map[string]uint32)
	for d, err := range l.ListDomains(ctx) {
		if err != nil {
			t.Fatal(err)
		}
		lengths[d.Name] = d.CodeLength
	}

	if lengths[name] != 5 {
		t.Errorf("got the code lengths %v, want 5 for %s", lengths, name)
	}
	if err := l.DeleteDomain(ctx, name); err != nil {
		t.Fatal(err)
	}
	if _, err := l.GetDomain(ctx, name); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("get after the deletion: %v, want an ErrNotFound", err)
	}
}
