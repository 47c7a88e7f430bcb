package serve_test

import (
	"context"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits"
)

// The operation numbers of the toy data type that withRules declares, one for each authorization scope under test.
const (
	wholeAreaOp = iota + 1
	namedOp
	filteredOp
)

func withRules(t *testing.T, test func(t *testing.T, c *servetest.Cluster, executed *atomic.Int32)) {
	synctest.Test(t, func(t *testing.T) {
		var executed atomic.Int32
		count := func(_ context.Context, req *limitspb.CheckRequest) (*limitspb.CheckRequest, error) {
			executed.Add(1)
			return req, nil
		}

		ops := []serve.Op{
			serve.Handled("Whole", wholeAreaOp, serve.Write, serve.Traffic, count),
			serve.OnAll(serve.Handled("Named", namedOp, serve.Write, serve.Traffic, count), func(req *limitspb.CheckRequest) []string { return strings.Fields(req.ClientId) }),
			serve.Handled("Filtered", filteredOp, serve.Write, serve.Traffic, func(ctx context.Context, req *limitspb.CheckRequest) (*limitspb.CheckRequest, error) {
				if err := serve.Allow(ctx, req.ClientId); err != nil {
					return nil, err
				}
				return count(ctx, req)
			}).Filtered(),
		}

		c := servetest.New(t, nil, limits.Type, serve.Type{
			Area: access.Links, State: fsm.Type{ID: 9, Name: "toy"},
			Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{Ops: ops}, nil },
		})
		defer c.Close()

		c.REST("POST", "/api/v1/policies", `{"name":"p","rate_limit":10,"time_window":60}`)
		if _, err := limitspb.NewPoliciesClient(c.Conn).AssignClients(t.Context(), &limitspb.AssignClientsRequest{PolicyId: "p", ClientIds: []string{"a"}}); err != nil {
			t.Fatal(err)
		}

		test(t, c, &executed)
	})
}

func opOn(typeID, method uint32, name string) *corepb.Op {
	req, _ := proto.Marshal(&limitspb.CheckRequest{ClientId: name})
	return &corepb.Op{Type: typeID, Method: method, Request: req}
}

// wantReasons sends ops as p, and checks each result's error reason (empty for success). It always uses the same client ID
// and sequence number, so the shard treats a second call as a retry.
func wantReasons(t *testing.T, c *servetest.Cluster, p *access.Principal, ops []*corepb.Op, want ...string) {
	t.Helper()
	resp := c.As(p).Frames(&corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: c.ShardForKey("a").ID, Seq: 1, Ops: servetest.Packed(ops...)})[0]
	var got []string
	for _, result := range resp.Results {
		got = append(got, result.Reason)
	}

	if !slices.Equal(got, want) {
		t.Errorf("got %q, %v, want %q", got, resp.Error, want)
	}
}

func wantRemaining(t *testing.T, c servetest.Client, want float64, header ...string) {
	t.Helper()
	if _, resp := c.REST("POST", "/api/v1/ratelimit/check", `{"client_id":"a"}`, header...); resp["remaining_quota"] != want {
		t.Errorf("got %v, want %v remaining", resp, want)
	}
}

func TestEachOperationOfAFrameIsAuthorizedSeparately(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, executed *atomic.Int32) {
		const denied = "PERMISSION_DENIED"
		wantReasons(t, c, servetest.Principal(t, "shop", "write:*:shop/*", "read"), []*corepb.Op{
			opOn(9, wholeAreaOp, "shop/a"), opOn(9, namedOp, "shop/a shop/b"), opOn(9, namedOp, "shop/a bank/a"), opOn(9, namedOp, ""),
			opOn(9, filteredOp, "shop/a"), opOn(9, filteredOp, "bank/a"), opOn(1, 1, "a"),
		}, denied, "", denied, denied, "", denied, denied)

		if executed.Load() != 2 {
			t.Errorf("got %d executions, want 2", executed.Load())
		}

		wantRemaining(t, c.As(c.Conn.Default), 9)
	})
}

func TestFrameRetriedWithAnotherAPIKeyIsNotExecutedAgainOrReportedAsFailed(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, _ *atomic.Int32) {
		const unknown = "OUTCOME_UNKNOWN"
		ops := []*corepb.Op{opOn(1, 1, "a"), opOn(9, namedOp, "a"), opOn(9, filteredOp, "a")}
		wantReasons(t, c, servetest.Principal(t, "old", "write"), ops, "", "", "")
		wantReasons(t, c, servetest.Principal(t, "new", "write"), ops, "", "", "")
		wantReasons(t, c, servetest.Principal(t, "narrow", "write:*:b"), ops, "", unknown, unknown) // the rate limit check is replayed
		wantReasons(t, c, servetest.Principal(t, "reader", "read"), ops, unknown, unknown, unknown)
		wantRemaining(t, c.As(c.Conn.Default), 8)
	})
}

func TestEachPrincipalHasItsOwnIdempotencyKeys(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, _ *atomic.Int32) {
		for range 2 {
			wantRemaining(t, c.As(servetest.Principal(t, "ann", "write")), 9, "Idempotency-Key", "k")
			wantRemaining(t, c.As(servetest.Principal(t, "bob", "write")), 8, "Idempotency-Key", "k")
		}
	})
}

func TestRequestWithoutPrincipalIsUnauthenticated(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, _ *atomic.Int32) {
		for _, op := range c.Conn.Operations() {
			if req, _, err := c.Conn.NewRequest(op.Method); err == nil {
				if _, err := c.Conn.Table.Call(t.Context(), op.Method, req); serve.KindOf(err) != serve.Unauthenticated {
					t.Errorf("%s: got %v, want UNAUTHENTICATED", op.Method, err)
				}
			}
		}
	})
}

func TestAnOperationWithoutARuleIsRejected(t *testing.T) {
	handle := func(http.ResponseWriter, *http.Request) error { return nil }
	for want, op := range map[string]serve.Op{
		"has no Area":      serve.HTTP("GET /a", serve.Read, serve.Traffic, handle),
		"has no Access":    serve.HTTP("GET /a", 0, serve.Traffic, handle),
		"cannot be public": serve.Handled("A", 0, serve.Read, serve.Traffic, stub).Public(),
	} {
		typ := serve.Type{Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{Ops: []serve.Op{op}}, nil }}
		if want != "has no Area" {
			typ.Area = access.Links
		}

		_, err := serve.Open(serve.Env{}, typ)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestDenialSuggestsWildcardGrantOnlyIfRequired(t *testing.T) {
	p := servetest.Principal(t, "ann", "read:links:shop/*")
	for scope, want := range map[serve.Scope]string{
		serve.WholeArea: `"write:links:*"`,
		serve.Named:     `"write:links" for the names`,
		serve.Filtered:  `"write:links" for the names`,
	} {
		rule := serve.Rule{Area: access.Links, Role: serve.Write, Scope: scope}
		if err := rule.Admit(p); !serve.IsDenial(err) || !strings.Contains(err.Error(), want) {
			t.Errorf("scope %d: got %v, want a denial with %s", scope, err, want)
		}
	}
}
