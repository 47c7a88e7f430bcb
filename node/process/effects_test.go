package process_test

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
)

func TestRevokeKeyListsAndPausesResourcesCreatedByKey(t *testing.T) {
	g := startAuthNode(t, nil)
	admin := keyspb.NewKeysClient(g.local)
	withKey := func(key string) context.Context {
		return metadata.AppendToOutgoingContext(t.Context(), "x-api-key", key)
	}
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	shop := g.key("write:queues:shop/*", "admin:keys")
	bank := g.key("write:queues:bank/*")
	child, err := keyspb.NewKeysClient(g.conn).CreateKey(withKey(shop), &keyspb.CreateKeyRequest{Name: "child", Grants: []string{"write:queues:shop/*"}})
	must(nil, err)

	schedules := queuespb.NewSchedulesClient(g.conn)
	for name, key := range map[string]string{"shop/a": shop, "shop/b": child.Secret, "bank/a": bank} {
		ctx := metadata.AppendToOutgoingContext(withKey(key), "idempotency-key", name)
		must(schedules.PutSchedule(ctx, &queuespb.PutScheduleRequest{Name: name, Queue: name, Cron: "@daily"}))
	}

	_, err = keyspb.NewKeysClient(g.conn).StopEffects(withKey(shop), &keyspb.StopEffectsRequest{Name: "k0", FreeRecords: true})
	if status.Code(err) != codes.PermissionDenied {
		t.Errorf("StopEffects(FreeRecords) by a tenant = %v, want PermissionDenied", err)
	}

	// A tenant cannot hide a schedule by revoking the key that created it.
	gone, err := keyspb.NewKeysClient(g.conn).CreateKey(withKey(shop), &keyspb.CreateKeyRequest{Name: "gone", Grants: []string{"write:queues:shop/*"}})
	must(nil, err)
	must(schedules.PutSchedule(withKey(gone.Secret), &queuespb.PutScheduleRequest{Name: "shop/c", Queue: "shop/c", Cron: "@daily"}))
	must(keyspb.NewKeysClient(g.conn).RevokeKey(withKey(shop), &keyspb.RevokeKeyRequest{Name: "gone"}))

	revoked, err := admin.RevokeKey(t.Context(), &keyspb.RevokeKeyRequest{Name: "k0", Pause: true, FreeRecords: true})
	must(nil, err)
	var got []string
	for _, e := range revoked.Effects.List {
		got = append(got, fmt.Sprint(e.Kind, " ", e.Name, " by ", e.Author, ", paused ", e.Paused))
	}
	want := []string{"key child by key:k0, paused false", "schedule shop/a by key:k0, paused true", "schedule shop/b by key:child of key:k0, paused true",
		"schedule shop/c by key:gone of key:k0, paused true"}
	if !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
	if effects := revoked.Effects; !effects.Incomplete || !strings.Contains(effects.Error, "key child") {
		t.Errorf("got the error %q, want one that mentions the child key, which is still valid", effects.Error)
	}
	if got := revoked.Effects.FreedRecords; got < 4 {
		t.Errorf("freed %d idempotency records, want at least two for each request of the key and of its child", got)
	}
	for name, want := range map[string]bool{"shop/a": true, "bank/a": false} {
		s, err := queuespb.NewSchedulesClient(g.local).GetSchedule(t.Context(), &queuespb.ScheduleRequest{Name: name})
		if err != nil || s.Paused != want {
			t.Errorf("%s: paused %v, %v; want %v", name, s.GetPaused(), err, want)
		}
	}
}

func TestKeyCreatedByUnscopedAdminHasNoFounder(t *testing.T) {
	g := startAuthNode(t, nil)
	ctx := metadata.AppendToOutgoingContext(t.Context(), "x-api-key", g.key("admin:queues", "admin:keys"))
	key, err := keyspb.NewKeysClient(g.conn).CreateKey(ctx, &keyspb.CreateKeyRequest{Name: "shop", Grants: []string{"write:queues:shop/*"}})
	if err != nil || key.Founder != "" {
		t.Errorf("got the founder %q, %v; want none", key.GetFounder(), err)
	}
}
