package sdk_test

import (
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/kv"
)

func TestKVConditionsTreatNilAsTheEmptyValue(t *testing.T) {
	c, _ := dialCluster(t, 0)
	key := holdfasttest.Name(t)

	for i, step := range []struct {
		value   []byte
		opts    kv.SetOptions
		applied bool
	}{
		{nil, kv.SetOptions{IfPresent: true}, false},
		{nil, kv.SetOptions{IfValue: new([]byte(nil))}, false},
		{nil, kv.SetOptions{IfAbsent: true}, true},
		{[]byte("a"), kv.SetOptions{IfAbsent: true}, false},
		{[]byte("\xff"), kv.SetOptions{IfValue: new([]byte(nil))}, true},
		{[]byte("b"), kv.SetOptions{IfValue: new([]byte(nil))}, false},
	} {
		if got, err := c.KV().Set(t.Context(), key, step.value, &step.opts); err != nil || got.Applied != step.applied {
			t.Fatalf("step %d: got %+v, %v, want applied = %v", i, got, err, step.applied)
		}
	}

	if err := c.KV().Delete(t.Context(), key, &kv.DeleteOptions{IfValue: new([]byte(nil))}); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("delete with another value: got %v, want an ErrNotFound", err)
	}
	if err := c.KV().Delete(t.Context(), key, &kv.DeleteOptions{IfValue: new([]byte("\xff"))}); err != nil {
		t.Errorf("delete with the value: %v", err)
	}
	if _, err := c.KV().Get(t.Context(), key); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("get after the deletion: got %v, want an ErrNotFound", err)
	}
}

func TestKVExpiryIsSetKeptAndRemoved(t *testing.T) {
	c, _ := dialCluster(t, 0)
	ctx := t.Context()
	store := c.KV()
	key := holdfasttest.Name(t)
	at := time.Now().Add(time.Hour).Truncate(time.Second)

	expiresAt := func(err error) time.Time {
		t.Helper()
		entry, getErr := store.Get(ctx, key)
		if err := errors.Join(err, getErr); err != nil {
			t.Fatal(err)
		}
		return entry.ExpiresAt
	}

	_, setErr := store.Set(ctx, key, []byte("1"), &kv.SetOptions{ExpiresAt: at})
	_, keepErr := store.Set(ctx, key, []byte("2"), &kv.SetOptions{KeepTTL: true})
	sum, incrementErr := store.Increment(ctx, key, -5)
	if got := expiresAt(errors.Join(setErr, keepErr, incrementErr)); !got.Equal(at) || sum != -3 {
		t.Errorf("got the expiry %v and the sum %d, want %v and -3", got, sum, at)
	}

	if got := expiresAt(store.Expire(ctx, key, 2*time.Hour)); !got.After(at) {
		t.Errorf("after Expire: got %v, want a time after %v", got, at)
	}
	if got := expiresAt(store.ExpireAt(ctx, key, at)); !got.Equal(at) {
		t.Errorf("after ExpireAt: got %v, want %v", got, at)
	}
	if got := expiresAt(errors.Join(store.Persist(ctx, key), store.Persist(ctx, key))); !got.IsZero() {
		t.Errorf("after Persist: got %v, want no expiry", got)
	}

	for _, err := range []error{store.Expire(ctx, key, 0), store.ExpireAt(ctx, key, time.Time{})} {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("a zero expiry: got %v, want an ErrInvalid", err)
		}
	}
	if err := store.Expire(ctx, key+"-missing", time.Hour); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("a missing entry: got %v, want an ErrNotFound", err)
	}
}

func TestKVKeysNeedNoEscapingAndStayInTheirDatabase(t *testing.T) {
	c, _ := dialCluster(t, 0)
	keys := []string{"", ".", "..", ".a", "@", "@1/a", "a", "~", "~7E", "\x00", "é", "\xc3", "\xc3(", "\u009b", "{tag}a"}

	for _, database := range []int{0, 1} {
		store := c.KV().Database(database)
		for _, key := range keys {
			if got, err := store.Set(t.Context(), key, []byte(key), &kv.SetOptions{IfAbsent: true}); err != nil || !got.Applied {
				t.Fatalf("set %q in database %d: got %+v, %v", key, database, got, err)
			}
		}
	}

	for _, database := range []int{0, 1} {
		store := c.KV().Database(database)
		for _, prefix := range append(keys, "\xc2") {
			entries, err := client.Collect(store.List(t.Context(), &kv.ListOptions{Prefix: prefix}))
			if err != nil {
				t.Fatalf("list %q in database %d: %v", prefix, database, err)
			}

			var got []string
			for _, entry := range entries {
				if string(entry.Value) == entry.Key { // other tests share the cluster
					got = append(got, entry.Key)
				}
			}

			want := slices.DeleteFunc(slices.Clone(keys), func(key string) bool { return !strings.HasPrefix(key, prefix) })
			slices.Sort(got)
			slices.Sort(want)
			if !slices.Equal(got, want) {
				t.Errorf("list %q in database %d: got %q, want %q", prefix, database, got, want)
			}
		}
	}

	for _, key := range keys {
		if err := errors.Join(c.KV().Delete(t.Context(), key, nil), c.KV().Database(1).Delete(t.Context(), key, nil)); err != nil {
			t.Errorf("delete %q: %v", key, err)
		}
	}

	_, getErr := c.KV().Database(16).Get(t.Context(), "a")
	_, listErr := client.Collect(c.KV().Database(-1).List(t.Context(), nil))
	if !errors.Is(getErr, client.ErrInvalid) || !errors.Is(listErr, client.ErrInvalid) {
		t.Errorf("databases that do not exist: got %v and %v, want ErrInvalid", getErr, listErr)
	}
}

func TestKVQuotaIsReportedWithTheUsage(t *testing.T) {
	c, _ := dialCluster(t, 0)
	if err := c.KV().PutQuota(t.Context(), 1<<30); err != nil {
		t.Fatal(err)
	}
	if usage, err := c.KV().GetUsage(t.Context()); err != nil || usage.QuotaBytes != 1<<30 {
		t.Errorf("got %v, %v, want a quota of 1 GiB", usage, err)
	}
}
