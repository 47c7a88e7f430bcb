package sdk_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/node/process/processtest"
)

// validate validates a token, and fails the test if the call returns an error.
func validate(t *testing.T, c *client.Client, token string, opts *sessions.ValidateOptions) sessions.Validation {
	t.Helper()
	v, err := c.Sessions().Validate(t.Context(), token, opts)
	if err != nil {
		t.Fatal(fmt.Errorf("validate: %w", err))
	}
	return v
}

// beginSession logs in a user who is named after the test.
func beginSession(t *testing.T, c *client.Client) sessions.Tokens {
	t.Helper()
	login, err := c.Sessions().Create(t.Context(), t.Name(), &sessions.CreateOptions{RememberMe: true})
	if err != nil {
		t.Fatal(err)
	}
	return login
}

func TestCachedValidationsAreFreshAndSeeRevocations(t *testing.T) {
	c, _ := dialCluster(t, 0)
	other, _ := dialCluster(t, 0)
	login := beginSession(t, other)

	const maxStale = 200 * time.Millisecond
	lastResponse := time.Now() // when the cluster last responded
	eventually(t, "a cached answer that only a ping can have kept fresh", func() bool {
		var trace conn.Trace
		requestedAt := time.Now()
		v, err := c.Sessions().Validate(conn.WithTrace(t.Context(), &trace), login.Token, &sessions.ValidateOptions{MaxStale: maxStale})
		if err != nil || !v.Valid || v.Age > maxStale {
			t.Fatalf("Validate() = %+v, %v, want valid and no older than MaxStale", v, err)
		}
		if trace.Shard != 0 {
			lastResponse = time.Now()
		}
		return requestedAt.Sub(lastResponse) > maxStale
	})

	if _, err := other.Sessions().Revoke(t.Context(), login.SessionID); err != nil {
		t.Fatal(err)
	}

	eventually(t, "the revocation is seen although answers may be an hour old", func() bool {
		return !validate(t, c, login.Token, &sessions.ValidateOptions{MaxStale: time.Hour}).Valid
	})
}

func TestClientEvictsCachedSessionOnOwnRevocation(t *testing.T) {
	for name, invalidate := range map[string]func(s *sessions.Service, login sessions.Tokens, user string) error{
		"logout": func(s *sessions.Service, login sessions.Tokens, _ string) error {
			_, err := s.Logout(t.Context(), login.Token, &sessions.LogoutOptions{Everywhere: true})
			return err
		},
		"logout with the refresh token": func(s *sessions.Service, login sessions.Tokens, _ string) error {
			_, err := s.Logout(t.Context(), login.RefreshToken, nil)
			return err
		},
		"revoke user": func(s *sessions.Service, _ sessions.Tokens, user string) error {
			_, err := s.RevokeUser(t.Context(), user, nil)
			return err
		},
		"erase user": func(s *sessions.Service, _ sessions.Tokens, user string) error {
			_, err := s.EraseUser(t.Context(), user)
			return err
		},
		"rotate": func(s *sessions.Service, login sessions.Tokens, _ string) error {
			_, err := s.Rotate(t.Context(), login.Token, nil)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			c, _ := dialCluster(t, 0)
			login := beginSession(t, c)
			if v := validate(t, c, login.Token, &sessions.ValidateOptions{MaxStale: time.Hour}); !v.Valid {
				t.Fatalf("Validate() = %+v, want valid", v)
			}

			if err := invalidate(c.Sessions(), login, t.Name()); err != nil {
				t.Fatal(err)
			}
			if v := validate(t, c, login.Token, &sessions.ValidateOptions{MaxStale: time.Hour}); v.Valid {
				t.Errorf("the token is still valid: %+v", v)
			}
		})
	}
}

func TestOldTokenIsCachedOnlyForGracePeriodAfterRefresh(t *testing.T) {
	c, _ := dialCluster(t, 0)
	login := beginSession(t, c)
	if _, err := c.Sessions().Refresh(t.Context(), login.RefreshToken, nil); err != nil {
		t.Fatal(err)
	}

	v := validate(t, c, login.Token, &sessions.ValidateOptions{MaxStale: time.Hour})
	if left := time.Until(v.Session.ExpiresAt); !v.Valid || left > 11*time.Second {
		t.Errorf("the old token is valid for another %v, want at most the grace period of 10s", left)
	}
}

func TestClearFlagUnflagsSession(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()
	login, err := s.Create(t.Context(), t.Name(), &sessions.CreateOptions{IP: "192.0.2.7"})
	if err != nil {
		t.Fatal(err)
	}

	flagged := func() bool {
		session, err := s.Get(t.Context(), login.SessionID)
		if err != nil {
			t.Fatal(err)
		}
		return session.Flagged
	}

	validate(t, c, login.Token, &sessions.ValidateOptions{IP: "203.0.113.9"})
	eventually(t, "a use from another network is flagged", flagged)
	if err := s.ClearFlag(t.Context(), login.SessionID); err != nil || flagged() {
		t.Errorf("ClearFlag() = %v, flagged = %v, want the flag cleared", err, flagged())
	}

	if _, err := s.Revoke(t.Context(), login.SessionID); err != nil {
		t.Fatal(err)
	}
	if err := s.ClearFlag(t.Context(), login.SessionID); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("ClearFlag(revoked session) = %v, want ErrNotFound", err)
	}
}

func TestPutPolicyChangesRefreshGrace(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()
	before, err := s.GetPolicy(t.Context(), sessions.API)
	if err != nil || before.RefreshGrace != 10*time.Second {
		t.Fatalf("GetPolicy() = %+v, %v, want a refresh grace of 10s", before, err)
	}

	after, err := s.ConfigurePolicy(t.Context(), sessions.API, sessions.PolicyConfig{RefreshGrace: time.Minute}, nil)
	if err != nil || after.RefreshGrace != time.Minute || after.RefreshTimeout != before.RefreshTimeout {
		t.Errorf("ConfigurePolicy() = %+v, %v, want only the refresh grace changed", after, err)
	}
}

func TestConcurrentAttributeChangesAllSucceed(t *testing.T) {
	c, _ := dialCluster(t, 0)
	other, _ := dialCluster(t, 0)
	login := beginSession(t, c)

	const changes = 64
	var all sync.WaitGroup
	for i := range changes {
		all.Go(func() {
			writer := []*client.Client{c, other}[i%2]
			set := map[string]any{fmt.Sprint("name", i): i}
			if _, err := writer.Sessions().UpdateAttributes(t.Context(), login.SessionID, set, nil); err != nil {
				t.Errorf("change %d: %v", i, err)
			}
		})
	}
	all.Wait()

	session, err := c.Sessions().Get(t.Context(), login.SessionID)
	if err != nil || len(session.Attributes) != changes {
		t.Errorf("Get() = %d attributes, %v, want one per change", len(session.Attributes), err)
	}
}

func TestIntegersThatWouldLosePrecisionAreRejected(t *testing.T) {
	c, _ := dialCluster(t, 0)
	imprecise := map[string]any{"order": int64(1<<53 + 1)}
	if _, err := c.Sessions().Create(t.Context(), t.Name(), &sessions.CreateOptions{Attributes: imprecise}); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("Create() = %v, want ErrInvalid", err)
	}

	login := beginSession(t, c)
	if _, err := c.Sessions().UpdateAttributes(t.Context(), login.SessionID, imprecise, nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("SetAttributes() = %v, want ErrInvalid", err)
	}
}

func TestSavedSessionsAreFoundScannedAndDropped(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()

	ctx := t.Context()
	want := make(map[sessions.SavedKey]string)
	for _, name := range []string{"a", "b", "c", "d", "e", "f", "g", "h"} { // enough to have some in every shard
		token := t.Name() + name
		want[sessions.KeyOf(token)] = name
		if err := s.PutSaved(ctx, sessions.KeyOf(token), []byte(name), time.Now().Add(time.Minute)); err != nil {
			t.Fatal(err)
		}

		if saved, err := s.GetSaved(ctx, token); err != nil || string(saved.Data) != name || time.Until(saved.ExpiresAt) <= 0 {
			t.Fatalf("GetSaved() = %+v, %v, want the saved data and its expiry", saved, err)
		}
	}

	found := 0
	var last sessions.SavedKey
	for saved, err := range s.ListSaved(ctx) {
		if err != nil {
			t.Fatal(err)
		}

		if name, ok := want[saved.Key]; ok {
			found++
			if string(saved.Data) != name || time.Until(saved.ExpiresAt) > time.Minute {
				t.Errorf("ListSaved() yielded data %q with expiry %v, want %q expiring within a minute", saved.Data, saved.ExpiresAt, name)
			}
		}

		if string(last[:]) >= string(saved.Key[:]) {
			t.Error("ListSaved() yielded keys out of order")
		}
		last = saved.Key
	}

	if found != len(want) {
		t.Errorf("ListSaved() yielded %d saved sessions, want %d", found, len(want))
	}

	for key := range want {
		if err := s.DeleteSaved(ctx, key); err != nil {
			t.Errorf("DeleteSaved() = %v, want no error", err)
		}
		if err := s.DeleteSaved(ctx, key); !errors.Is(err, client.ErrNotFound) {
			t.Errorf("second DeleteSaved() = %v, want ErrNotFound", err)
		}
	}
}

func TestSessionPoliciesAreReadAndChanged(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()
	p, err := s.GetPolicy(t.Context(), sessions.Mobile)
	if err != nil || p.AbsoluteTimeout != 7*24*time.Hour || p.MaxSessions != sessions.NoLimit || p.OnDeviceChange != sessions.RiskStepUp {
		t.Fatalf("GetPolicy(Mobile) = %+v, %v, want the defaults", p, err)
	}

	before := p.Revision
	put, err := s.ConfigurePolicy(t.Context(), sessions.Mobile, sessions.PolicyConfig{
		IdleTimeout: sessions.NoIdleTimeout, MaxDevices: 5, OnLimit: sessions.EvictOldest,
		OnTwoNetworks: sessions.RiskFlag,
	}, &sessions.ConfigurePolicyOptions{IfRevision: &before})
	if err != nil || put.OnTwoNetworks != sessions.RiskFlag || put.OnNetworkChange != sessions.RiskIgnore || put.Revision != before+1 || put.IdleTimeout != sessions.NoIdleTimeout || put.MaxDevices != 5 || put.AbsoluteTimeout != p.AbsoluteTimeout {
		t.Fatalf("ConfigurePolicy() = %+v, %v, want the given fields changed and the others kept", put, err)
	}

	put.IdleTimeout = 24 * time.Hour
	put.MaxDevices = sessions.NoLimit
	put.OnTwoNetworks = sessions.RiskIgnore
	put, err = s.ConfigurePolicy(t.Context(), put.Type, put.PolicyConfig, &sessions.ConfigurePolicyOptions{IfRevision: &put.Revision})
	if err != nil || put.MaxDevices != sessions.NoLimit || put.IdleTimeout != 24*time.Hour {
		t.Fatalf("ConfigurePolicy(modified result) = %+v, %v, want the modifications applied", put, err)
	}

	stale := &sessions.ConfigurePolicyOptions{IfRevision: new(put.Revision - 1)}
	if _, err := s.ConfigurePolicy(t.Context(), put.Type, put.PolicyConfig, stale); !errors.Is(err, client.ErrConflict) {
		t.Errorf("ConfigurePolicy(stale revision) = %v, want ErrConflict", err)
	}

	unconfigured := &sessions.ConfigurePolicyOptions{IfRevision: new(uint32(0))}
	if _, err := s.ConfigurePolicy(t.Context(), put.Type, put.PolicyConfig, unconfigured); !errors.Is(err, client.ErrConflict) {
		t.Errorf("ConfigurePolicy(revision 0) = %v, want ErrConflict", err)
	}

	if _, err := s.GetPolicy(t.Context(), "desk"); !errors.Is(err, client.ErrNotFound) {
		t.Errorf("GetPolicy(unknown type) = %v, want ErrNotFound", err)
	}
	if _, err := s.ConfigurePolicy(t.Context(), "desk", sessions.PolicyConfig{}, nil); !errors.Is(err, client.ErrInvalid) {
		t.Errorf("ConfigurePolicy(unknown type) = %v, want ErrInvalid", err)
	}
}

func TestRevokeMatchingRevokesAndCountsSessions(t *testing.T) {
	c, _ := dialCluster(t, 0)
	s := c.Sessions()
	login, err := s.Create(t.Context(), t.Name(), &sessions.CreateOptions{Type: sessions.API, Device: map[string]any{"model": t.Name()}})
	if err != nil {
		t.Fatal(err)
	}

	before, err := s.GetStats(t.Context())
	if err != nil || before.Active[sessions.API] < 1 || before.Created[sessions.API] < 1 {
		t.Fatalf("GetStats() = %+v, %v, want an active API session", before, err)
	}

	for _, dryRun := range []bool{true, false} {
		var last sessions.Sweep
		for progress, err := range s.RevokeMatching(t.Context(), sessions.Filter{Device: t.Name()}, &sessions.RevokeMatchingOptions{DryRun: dryRun}) {
			if err != nil {
				t.Fatal(err)
			}
			last = progress
		}

		if last.Matched != 1 || last.Percent != 100 || last.Next != "" {
			t.Errorf("RevokeMatching(DryRun: %v) ended with %+v, want complete with 1 match", dryRun, last)
		}
		if v := validate(t, c, login.Token, nil); v.Valid != dryRun {
			t.Errorf("after RevokeMatching(DryRun: %v): Validate() = %+v, want valid only after a dry run", dryRun, v)
		}
	}

	after, err := s.GetStats(t.Context())
	if err != nil || after.Ended[sessions.EndedRevoked] <= before.Ended[sessions.EndedRevoked] {
		t.Errorf("GetStats() = %+v, %v, want more revoked sessions than before", after, err)
	}

	for _, err := range s.RevokeMatching(t.Context(), sessions.Filter{}, nil) {
		if !errors.Is(err, client.ErrInvalid) {
			t.Errorf("RevokeMatching(empty filter) = %v, want ErrInvalid", err)
		}
	}
}

// startWatch runs a watch until the test ends. The returned function waits for the next event, and returns false if none
// arrives within a minute.
func startWatch(t *testing.T, c *client.Client) (next func() (sessions.Event, bool)) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())

	events := make(chan sessions.Event, 100)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for e := range c.Sessions().Watch(ctx) {
			events <- e
		}
	}()

	t.Cleanup(func() {
		stop()
		<-ended
	})

	return func() (sessions.Event, bool) {
		select {
		case e := <-events:
			return e, true
		case <-time.After(time.Minute):
			return sessions.Event{}, false
		}
	}
}

func TestWatchReceivesCreatedAndEndedEvents(t *testing.T) {
	c, _ := dialCluster(t, 0)
	next := startWatch(t, c)
	shards := len(processtest.Of(cluster, 0).Node.Topology().Shards)
	for followed := map[uint32]bool{}; len(followed) < shards; {
		e, ok := next()
		if !ok {
			t.Fatalf("timed out: the watch subscribed to shards %v, want %d shards", followed, shards)
		}
		if e.Kind == sessions.EventFollowed { // skip other events: the watch may report a shard as lost before it subscribes to it
			followed[e.Shard] = true
		}
	}

	login := beginSession(t, c)
	if _, err := c.Sessions().Logout(t.Context(), login.Token, nil); err != nil {
		t.Fatal(err)
	}

	var last sessions.Event
	for _, want := range []sessions.Event{{Kind: sessions.EventCreated}, {Kind: sessions.EventEnded, Reason: string(sessions.EndedLogout)}} {
		e, ok := next()
		for ; ok && e.SessionID != login.SessionID; e, ok = next() {
		}
		if e.Kind != want.Kind || e.Reason != want.Reason || e.Index <= last.Index || e.At.Before(last.At) {
			t.Errorf("%+v after %+v, want %+v", e, last, want)
		}
		last = e
	}
}
