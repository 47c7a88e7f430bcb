package sessions

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// from returns an option that sets the client's address and device in a validation request.
func from(ip string, device *structpb.Struct) func(*pb.ValidateSessionRequest) {
	return func(req *pb.ValidateSessionRequest) { req.Ip, req.Device = ip, device }
}

// mustPutPolicy changes a session policy.
func (c *testCluster) mustPutPolicy(req *pb.PutSessionPolicyRequest) *pb.SessionPolicy {
	c.t.Helper()
	m, err := c.PutPolicy(c.t.Context(), req)
	if err != nil {
		c.t.Fatal(err)
	}
	return m
}

func TestIPBinding(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "ignore", OnDeviceChange: "ignore"})
	const mismatch = "ip_mismatch"
	for _, tt := range []struct{ binding, login, now, want string }{
		{"off", "192.0.2.7", "203.0.113.9", ""}, {"off", "192.0.2.7", "", ""}, {"off", "", "192.0.2.7", ""},
		{"exact", "192.0.2.7", "192.0.2.7", ""}, {"exact", "192.0.2.7", "192.0.2.8", mismatch}, {"exact", "192.0.2.7", "", mismatch},
		{"exact", "192.0.2.7", "::ffff:192.0.2.7", ""}, {"exact", "::ffff:192.0.2.7", "192.0.2.7", ""},
		{"exact", "2001:db8::1", "2001:DB8:0::1", ""}, {"exact", "2001:db8::1", "2001:db8::2", mismatch}, {"exact", "2001:db8::1", "192.0.2.7", mismatch},
		{"subnet", "192.0.2.7", "192.0.2.200", ""}, {"subnet", "192.0.2.7", "192.0.3.7", mismatch}, {"subnet", "192.0.2.7", "", mismatch},
		{"subnet", "192.0.2.7", "::ffff:192.0.2.9", ""}, {"subnet", "::ffff:192.0.2.7", "192.0.3.7", mismatch},
		{"subnet", "2001:db8:1:2::1", "2001:db8:1:ffff::9", ""}, {"subnet", "2001:db8:1::1", "2001:db8:2::1", mismatch}, {"subnet", "2001:db8::1", "192.0.2.7", mismatch},
	} {
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip, req.IpBinding = tt.login, tt.binding })
		if got := c.invalidReason(m.Token, from(tt.now, nil)); got != tt.want {
			t.Errorf("binding %s to %s, request from %s: got reason %q, want %q", tt.binding, tt.login, tt.now, got, tt.want)
		}
	}
}

// A device is identified by its fingerprint, or else its id, or else all fields.
func TestDeviceBinding(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnDeviceChange: "ignore"})
	const mismatch = "device_mismatch"
	for name, tt := range map[string]struct {
		login, now *structpb.Struct
		want       string
	}{
		"same fields":                {fields("os", "x", "name", "y"), fields("name", "y", "os", "x"), ""},
		"other fields":               {fields("os", "x"), fields("os", "y"), mismatch},
		"no device":                  {fields("os", "x"), nil, mismatch},
		"same id, other fields":      {fields("id", "1", "os", "x"), fields("id", "1", "os", "y"), ""},
		"other id":                   {fields("id", "1"), fields("id", "2"), mismatch},
		"same fingerprint, other id": {fields("fingerprint", "f", "id", "1"), fields("fingerprint", "f", "id", "2"), ""},
		"other fingerprint, same id": {fields("fingerprint", "f", "id", "1"), fields("fingerprint", "g", "id", "1"), mismatch},
	} {
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Device, req.DeviceBinding = tt.login, true })
		if got := c.invalidReason(m.Token, from("", tt.now)); got != tt.want {
			t.Errorf("%s: got reason %q, want %q", name, got, tt.want)
		}
	}
}

func TestReuseIsDetectedOutsideBinding(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		const home, away = "192.0.2.7", "203.0.113.9"
		for _, isRotation := range []bool{false, true} {
			first := c.login("alice", func(req *pb.CreateSessionRequest) {
				req.RememberMe = true
				req.Ip = home
				req.IpBinding = "exact"
			})
			second, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: first.GetRefreshToken(), Ip: home})
			if err != nil {
				t.Fatal(err)
			}

			expect := func(refreshToken, reason, ended string) {
				t.Helper()
				if isRotation {
					_, err = c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: second.Token, RefreshToken: refreshToken, Ip: away})
				} else {
					_, err = c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: refreshToken, Ip: away})
				}
				if got := c.get(first.SessionId).Ended; err == nil || !strings.Contains(err.Error(), reason) || got != ended {
					t.Errorf("rotation %v: got %v and ended %q, want %s and %q", isRotation, err, got, reason, ended)
				}
			}

			expect(first.GetRefreshToken(), "ip_mismatch", "") // in its grace period
			time.Sleep(time.Minute)
			expect(second.GetRefreshToken(), "ip_mismatch", "")
			expect(first.GetRefreshToken(), "refresh_reuse", "refresh_reuse")
		}
	})
}

func TestRiskSignalTriggersPolicyAction(t *testing.T) {
	home := from("192.0.2.7", fields("id", "a"))
	away := from("203.0.113.9", fields("id", "a"))
	other := from("192.0.2.7", fields("id", "b"))
	for _, changedOrigin := range []func(*pb.ValidateSessionRequest){away, other} {
		for action, want := range map[string]struct {
			first, then string
			flagged     bool
		}{"ignore": {"", "", false}, "flag": {"", "", true}, "step_up": {"step_up_required", "step_up_required", true}, "revoke": {"ended", "ended", false}} {
			synctest.Test(t, func(t *testing.T) {
				c := newTestCluster(t, nil)
				defer c.Close()

				c.mustPutPolicy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: action, OnDeviceChange: action})
				m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip, req.Device = "192.0.2.7", fields("id", "a") })
				if got := c.invalidReason(m.Token, home); got != "" {
					t.Errorf("%s, from home: got reason %q, want none", action, got)
				}

				if got := c.invalidReason(m.Token, changedOrigin); got != want.first {
					t.Errorf("%s, from elsewhere: got reason %q, want %q", action, got, want.first)
				}

				time.Sleep(time.Second)
				if got := c.invalidReason(m.Token, home); got != want.then {
					t.Errorf("%s, from home later: got reason %q, want %q", action, got, want.then)
				}

				session := c.get(m.SessionId)
				if session.Flagged != want.flagged || session.StepUpRequired != (action == "step_up") || (action == "revoke" && session.Ended != "suspicious") {
					t.Errorf("%s: got session %v, want %+v", action, session, want)
				}
			})
		}
	}
}

// After the user has authenticated again, the session is valid on the new device and is no longer flagged as suspicious. A rotation
// alone is not enough.
func TestRotateClearsStepUpOnlyWithStepUpDone(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		changedOrigin := from("", fields("id", "b"))
		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Device = fields("id", "a") })
		if got := c.invalidReason(m.Token, changedOrigin); got != "step_up_required" {
			t.Fatalf("on another device: got reason %q, want step_up_required", got)
		}

		time.Sleep(time.Second)
		token := m.Token
		for _, stepUpDone := range []bool{false, true} {
			next, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: token, StepUpDone: stepUpDone, Device: fields("id", "b")})
			if err != nil {
				t.Fatal(err)
			}

			if got := c.invalidReason(token); got != "rotated" {
				t.Errorf("old token: got reason %q, want rotated", got)
			}

			token = next.Token
			for range 3 {
				if got := c.invalidReason(token, changedOrigin); got != map[bool]string{false: "step_up_required"}[stepUpDone] {
					t.Errorf("after a rotation with step_up_done %v: got reason %q", stepUpDone, got)
				}
				time.Sleep(time.Second)
			}
		}

		if session := c.get(m.SessionId); session.StepUpRequired || session.Flagged || !proto.Equal(session.Device, fields("id", "b")) {
			t.Errorf("got session %v, want the new device without a flag", session)
		}
	})
}

// Without throttling, a session that is used from two networks would cause a write for each use.
func TestRepeatedRiskSignalWritesAreThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newTestCluster(t, nil)
		defer c.Close()

		m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Ip = "192.0.2.7" })
		for i := range 1000 {
			if got := c.invalidReason(m.Token, from([]string{"192.0.2.7", "203.0.113.9"}[i%2], nil)); got != "" {
				t.Fatal(got)
			}
			time.Sleep(100 * time.Millisecond)
		}

		if n := c.ShardForKey("alice").CommandCount(sessions.OpMark); n < 1 || n > 5 {
			t.Errorf("got %d marks in 100 s, want 1 to 5", n)
		}
	})
}
