package sessions_test

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// A large request would delay the operations of other callers, which share its frame.
func TestTooLargeValuesAreRejectedByTheSDK(t *testing.T) {
	f := fake.New(t, "n1")
	token, id := newFakeSessions(f).login("alice", nil)
	c := fakeclient.Dial(f, 0)
	s := c.Sessions()
	ctx := t.Context()
	large := strings.Repeat("x", 5<<20)
	largeValue := map[string]any{"a": large}
	create := func(user string, opts *sessions.CreateOptions) func() error {
		return func() error { _, err := s.Create(ctx, user, opts); return err }
	}

	sweep := func(filter sessions.Filter, opts *sessions.RevokeMatchingOptions) func() error {
		return func() (err error) {
			for _, err = range s.RevokeMatching(ctx, filter, opts) {
			}
			return err
		}
	}

	many := make(map[string]any)
	for i := range 65 {
		many[fmt.Sprint(i)] = i
	}

	for name, tc := range map[string]struct {
		limit int
		call  func() error
	}{
		"login: user":         {512, create(large, nil)},
		"login: type":         {512, create("alice", &sessions.CreateOptions{Type: sessions.Type(large)})},
		"login: device":       {2048, create("alice", &sessions.CreateOptions{Device: largeValue})},
		"login: ip":           {512, create("alice", &sessions.CreateOptions{IP: large})},
		"login: ip binding":   {512, create("alice", &sessions.CreateOptions{IPBinding: sessions.IPBinding(large)})},
		"login: attributes":   {16384, create("alice", &sessions.CreateOptions{Attributes: largeValue})},
		"login: many":         {64, create("alice", &sessions.CreateOptions{Attributes: many})},
		"login: name":         {512, create("alice", &sessions.CreateOptions{Login: large})},
		"login: service":      {512, create("alice", &sessions.CreateOptions{Service: large})},
		"login: impersonator": {512, create("alice", &sessions.CreateOptions{Impersonator: large})},
		"login: on limit":     {512, create("alice", &sessions.CreateOptions{OnLimit: sessions.OnLimit(large)})},
		"validate: ip":        {512, func() error { _, err := s.Validate(ctx, token, &sessions.ValidateOptions{IP: large}); return err }},
		"validate: device": {2048, func() error {
			_, err := s.Validate(ctx, token, &sessions.ValidateOptions{Device: largeValue})
			return err
		}},
		"validate from memory: device": {2048, func() error {
			_, err := s.Validate(ctx, token, &sessions.ValidateOptions{Device: largeValue, MaxStale: time.Second})
			return err
		}},
		"set attributes": {16384, func() error {
			_, err := s.UpdateAttributes(ctx, id, largeValue, nil)
			return err
		}},
		"set many attributes": {64, func() error {
			_, err := s.UpdateAttributes(ctx, id, many, nil)
			return err
		}},
		"remove attributes": {409600, func() error {
			_, err := s.UpdateAttributes(ctx, id, nil, &sessions.UpdateAttributesOptions{Remove: []string{large}})
			return err
		}},
		"list":         {512, func() error { _, err := client.Collect(s.List(ctx, large)); return err }},
		"history":      {512, func() error { _, err := client.Collect(s.ListHistory(ctx, large)); return err }},
		"erase":        {512, func() error { _, err := s.EraseUser(ctx, large); return err }},
		"revoke: user": {512, func() error { _, err := s.RevokeUser(ctx, large, nil); return err }},
		"revoke: login": {512, func() error {
			_, err := s.RevokeUser(ctx, "alice", &sessions.RevokeUserOptions{Login: large})
			return err
		}},
		"revoke: except": {512, func() error {
			_, err := s.RevokeUser(ctx, "alice", &sessions.RevokeUserOptions{Except: large})
			return err
		}},
		"sweep: type":      {512, sweep(sessions.Filter{Type: sessions.Type(large)}, nil)},
		"sweep: device":    {2048, sweep(sessions.Filter{Device: large}, nil)},
		"sweep: addresses": {512, sweep(sessions.Filter{IPRange: large}, nil)},
		"sweep: from":      {512, sweep(sessions.Filter{Type: sessions.Web}, &sessions.RevokeMatchingOptions{From: large})},
		"policy": {512, func() error {
			_, err := s.ConfigurePolicy(ctx, sessions.Web, sessions.PolicyConfig{OnBurst: sessions.RiskAction(large)}, nil)
			return err
		}},
		"save": {65280, func() error {
			return s.PutSaved(ctx, sessions.KeyOf("x"), []byte(large), time.Now().Add(time.Minute))
		}},
		"policies of a limit": {409600, func() error {
			_, err := c.Limits().Check(ctx, limits.Request{Client: "x", Policies: []string{large}})
			return err
		}},
	} {
		err := tc.call()
		if !errors.Is(err, client.ErrInvalid) || !strings.Contains(err.Error(), fmt.Sprint("at most ", tc.limit, " ")) {
			t.Errorf("%s: got %.200v, want an ErrInvalid with the limit %d", name, err, tc.limit)
		}
	}

	if len(f.ReceivedFrames()) != 0 {
		t.Errorf("frames were sent:\n%.1000s", f.Describe())
	}
}

// nested returns a value inside n nested maps.
func nested(n int) any {
	var v any = "x"
	for range n {
		v = map[string]any{"a": v}
	}
	return v
}

func TestCheckDeviceRejectsWhatNodesReject(t *testing.T) {
	for name, v := range map[string]any{
		"bytes that are no text": "Mozilla \xef", "not a number": math.NaN(), "an infinite number in a list": []any{math.Inf(1)},
		"a type that JSON does not know": []string{"Mozilla"}, "too deep": nested(16), "text in a list": []any{"Mozilla \xef"},
	} {
		err := sessions.CheckDevice(map[string]any{"user_agent": v})
		if !errors.Is(err, client.ErrInvalid) || strings.Contains(err.Error(), "Mozilla") {
			t.Errorf("%s: got %v, want an ErrInvalid without the value", name, err)
		}
	}

	for name, device := range map[string]map[string]any{
		"a name that is not UTF-8": {"\xff": "x"}, "a fingerprint that is a number": {"fingerprint": 1}, "an id that is a list": {"id": []any{}},
	} {
		if err := sessions.CheckDevice(device); !errors.Is(err, client.ErrInvalid) {
			t.Errorf("%s: got %v, want an ErrInvalid", name, err)
		}
	}

	for name, device := range map[string]map[string]any{"nothing": nil, "values": {"a": nil, "b": []any{1, true}}, "deep": {"v": nested(15)}} {
		if err := sessions.CheckDevice(device); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}
