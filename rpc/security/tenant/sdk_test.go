package tenant_test

import (
	"context"
	"errors"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/keys"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
)

func wantError(t *testing.T, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Fatalf("got error %v, want %v", got, want)
	}
}

func errOf[T any](_ T, err error) error { return err }

func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for begin := time.Now(); !condition(); time.Sleep(10 * time.Millisecond) {
		if time.Since(begin) > time.Minute {
			t.Fatalf("timed out waiting for %s", what)
		}
	}
}

func TestSDKEnforcesTenantIsolation(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	dial := func(name string) *client.Client {
		key, err := cluster.Client().Keys().Create(t.Context(), name, []string{"admin:*:" + name + "/*"}, &keys.CreateOptions{Owner: name})
		wantError(t, err, nil)
		c, err := client.Dial(t.Context(), client.Config{Addrs: cluster.Addrs(), APIKey: key.Secret, AllowPlaintextKey: true})
		wantError(t, err, nil)
		t.Cleanup(func() { _ = c.Close() })
		return c
	}

	shop := dial("shop")
	bank := dial("bank")
	t.Run("limits", func(t *testing.T) { useLimits(t, shop, bank) })
	t.Run("sessions", func(t *testing.T) { useSessions(t, shop.Sessions(), bank.Sessions()) })
	t.Run("links", func(t *testing.T) { useLinks(t, shop.Links(), bank.Links()) })
	t.Run("flags", func(t *testing.T) {
		useFlags(t, shop.Flags().Set("shop", nil), bank.Flags().Set("shop", &flags.SetOptions{StartWait: 100 * time.Millisecond}))
	})

	t.Run("queues", func(t *testing.T) { useQueues(t, shop.Queues(), bank.Queues()) })
}

func TestSDKWorksWithOnlyTheRoleSend(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	key, err := cluster.Client().Keys().Create(t.Context(), "producer", []string{"send:queues:orders"}, nil)
	wantError(t, err, nil)
	c, err := client.Dial(t.Context(), client.Config{Addrs: cluster.Addrs(), APIKey: key.Secret, AllowPlaintextKey: true})
	wantError(t, err, nil)
	defer c.Close()

	opts := queues.EnqueueOptions{UniqueKey: "k"}
	id, err := c.Queues().Enqueue(t.Context(), "orders", "", nil, &opts)
	wantError(t, err, nil)
	wantError(t, errOf(c.Queues().Get(t.Context(), id)), client.ErrPermission)
	wantError(t, errOf(c.Queues().Cancel(t.Context(), id)), client.ErrPermission)

	_, err = c.Queues().Enqueue(t.Context(), "orders", "", nil, &opts)
	if duplicate, ok := errors.AsType[*queues.DuplicateError](err); !ok || duplicate.Holder != "" {
		t.Errorf("got %v, want a duplicate without the id of the existing task", err)
	}

	opts.Replace = true
	wantError(t, errOf(c.Queues().Enqueue(t.Context(), "orders", "", nil, &opts)), client.ErrPermission)
	wantError(t, errOf(c.Queues().EnqueueBatch(t.Context(), "orders", []queues.NewTask{{Queue: "orders", Options: opts}})), client.ErrPermission)
	wantError(t, errOf(c.Queues().EnqueueBatch(t.Context(), "orders", []queues.NewTask{{}})), nil)
}

func useLimits(t *testing.T, shop, bank *client.Client) {
	ctx := t.Context()
	policies := limitspb.NewPoliciesClient(shop.Conn())
	_, err := policies.ApplyPolicies(ctx, &limitspb.ApplyPoliciesRequest{Policies: []*limitspb.PolicySpec{
		{Name: "shop/rate", RateLimit: 1000, TimeWindow: 3600, Clients: []*limitspb.Assignment{{ClientId: "shop/a"}}},
		{Name: "shop/slots", RateLimit: 1, TimeWindow: 3600, Algorithm: "concurrency"},
	}})
	wantError(t, err, nil)
	req := limits.Request{Client: "shop/a"}
	if d, err := shop.Limits().Async(ctx, req); err != nil || !d.Allowed {
		t.Errorf("got %+v, %v, want an allowed request", d, err)
	}
	wantError(t, errOf(bank.Limits().Async(ctx, req)), client.ErrPermission)
	wantError(t, errOf(bank.Limits().Check(ctx, req)), client.ErrPermission)

	req.Policies = []string{"shop/slots"}
	d, err := shop.Limits().Check(ctx, req)
	wantError(t, err, nil)
	wantError(t, bank.Limits().Release(ctx, req, d.ReleaseToken), client.ErrPermission)
	wantError(t, shop.Limits().Release(ctx, req, d.ReleaseToken), nil)
}

func useSessions(t *testing.T, shop, bank *sessions.Service) {
	ctx := t.Context()
	login, err := shop.Create(ctx, "shop/a", nil)
	wantError(t, err, nil)

	validate := func(s *sessions.Service) sessions.Validation {
		v, err := s.Validate(ctx, login.Token, &sessions.ValidateOptions{MaxStale: time.Hour})
		wantError(t, err, nil)
		return v
	}
	if ended, err := bank.Revoke(ctx, login.SessionID); ended || err != nil || validate(bank).Valid {
		t.Errorf("another tenant has found the session: ended %t, error %v", ended, err)
	}

	wantError(t, bank.DeleteSaved(ctx, sessions.KeyOf("token")), client.ErrPermission)
	eventually(t, "a cached validation", func() bool { return validate(shop).Age > 0 })
	wantError(t, errOf(shop.Logout(ctx, login.Token, nil)), nil)
	eventually(t, "the end of the session", func() bool { return !validate(shop).Valid })
}

func useLinks(t *testing.T, shop, bank *links.Service) {
	ctx := t.Context()
	opts := &links.CreateOptions{UserID: "shop/a", Alias: "sale"}
	wantError(t, errOf(bank.Create(ctx, "https://example.org/", opts)), client.ErrPermission)
	wantError(t, errOf(shop.Create(ctx, "https://example.org/", opts)), nil)
	wantError(t, errOf(bank.Get(ctx, "sale", nil)), client.ErrNotFound)
	wantError(t, bank.Delete(ctx, "sale", nil), client.ErrNotFound)
	wantError(t, shop.Delete(ctx, "sale", nil), nil)
}

func useFlags(t *testing.T, shop, bank *flags.Set) {
	wantError(t, errOf(shop.Put(t.Context(), "f", flags.Boolean(true), nil)), nil)
	eventually(t, "the flag", func() bool { return shop.Bool(t.Context(), "f", false, flags.Context{}) })
	if bank.Bool(t.Context(), "f", false, flags.Context{}) {
		t.Error("another tenant can read the flag")
	}
}

func useQueues(t *testing.T, shop, bank *queues.Service) {
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	first, err := shop.Enqueue(ctx, "shop/q", "first", nil, nil)
	wantError(t, err, nil)
	wantError(t, errOf(bank.Enqueue(ctx, "shop/q", "", nil, nil)), client.ErrPermission)
	wantError(t, errOf(bank.Cancel(ctx, first)), client.ErrNotFound)
	wantError(t, errOf(shop.Enqueue(ctx, "shop/q", "last", nil, &queues.EnqueueOptions{DependsOn: []string{first}})), nil)

	w := shop.NewWorker([]string{"shop/q"}, nil)
	w.Handle("first", func(context.Context, *queues.Task) error { return nil })
	w.Handle("last", func(context.Context, *queues.Task) error {
		stop()
		return nil
	})
	wantError(t, w.Run(ctx), nil)
	wantError(t, ctx.Err(), context.Canceled)
}
