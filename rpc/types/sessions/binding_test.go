package sessions

import (
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// from sets the address and the device of a validation.
func from(ip string, device *structpb.Struct) func(*pb.ValidateSessionRequest) {
	return func(q *pb.ValidateSessionRequest) { q.Ip, q.Device = ip, device }
}

// policy changes a session policy.
func (c *small) policy(q *pb.PutSessionPolicyRequest) *pb.SessionPolicy {
	c.t.Helper()
	m, err := c.PutPolicy(c.t.Context(), q)
	if err != nil {
		c.t.Fatal(err)
	}
	return m
}

func TestIPBinding(t *testing.T) {
	c := newSmall(t, nil)
	defer c.Close()

	c.policy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: "ignore", OnDeviceChange: "ignore"})
	const no = "ip_mismatch"
	for _, tt := range []struct{ binding, login, now, want string }{
		{"off", "192.0.2.7", "203.0.113.9", ""}, {"off", "192.0.2.7", "", ""}, {"off", "", "192.0.2.7", ""},
		{"exact", "192.0.2.7", "192.0.2.7", ""}, {"exact", "192.0.2.7", "192.0.2.8", no}, {"exact", "192.0.2.7", "", no},
		{"exact", "192.0.2.7", "::ffff:192.0.2.7", ""}, {"exact", "::ffff:192.0.2.7", "192.0.2.7", ""},
		{"exact", "2001:db8::1", "2001:DB8:0::1", ""}, {"exact", "2001:db8::1", "2001:db8::2", no}, {"exact", "2001:db8::1", "192.0.2.7", no},
		{"subnet", "192.0.2.7", "192.0.2.200", ""}, {"subnet", "192.0.2.7", "192.0.3.7", no}, {"subnet", "192.0.2.7", "", no},
		{"subnet", "192.0.2.7", "::ffff:192.0.2.9", ""}, {"subnet", "::ffff:192.0.2.7", "192.0.3.7", no},
		{"subnet", "2001:db8:1:2::1", "2001:db8:1:ffff::9", ""}, {"subnet", "2001:db8:1::1", "2001:db8:2::1", no}, {"subnet", "2001:db8::1", "192.0.2.7", no},
	} {
		m := c.login("alice", func(q *pb.CreateSessionRequest) { q.Ip, q.IpBinding = tt.login, tt.binding })
		if got := c.reason(m.Token, from(tt.now, nil)); got != tt.want {
			t.Errorf("binding %s to %s, request from %s: got reason %q, want %q", tt.binding, tt.login, tt.now, got, tt.want)
		}
	}
}

// A device is identified by its fingerprint, or else its id, or else all fields.
func TestDeviceBinding(t *testing.T) {
	c := newSmall(t, nil)
	defer c.Close()

	c.policy(&pb.PutSessionPolicyRequest{Type: "web", OnDeviceChange: "ignore"})
	const no = "device_mismatch"
	for name, tt := range map[string]struct {
		login, now *structpb.Struct
		want       string
	}{
		"same fields":                {fields("os", "x", "name", "y"), fields("name", "y", "os", "x"), ""},
		"other fields":               {fields("os", "x"), fields("os", "y"), no},
		"no device":                  {fields("os", "x"), nil, no},
		"same id, other fields":      {fields("id", "1", "os", "x"), fields("id", "1", "os", "y"), ""},
		"other id":                   {fields("id", "1"), fields("id", "2"), no},
		"same fingerprint, other id": {fields("fingerprint", "f", "id", "1"), fields("fingerprint", "f", "id", "2"), ""},
		"other fingerprint, same id": {fields("fingerprint", "f", "id", "1"), fields("fingerprint", "g", "id", "1"), no},
	} {
		m := c.login("alice", func(q *pb.CreateSessionRequest) { q.Device, q.DeviceBinding = tt.login, true })
		if got := c.reason(m.Token, from("", tt.now)); got != tt.want {
			t.Errorf("%s: got reason %q, want %q", name, got, tt.want)
		}
	}
}

func TestPolicyDecidesOnSuspiciousSigns(t *testing.T) {
	home := from("192.0.2.7", fields("id", "a"))
	away := from("203.0.113.9", fields("id", "a"))
	other := from("192.0.2.7", fields("id", "b"))
	for _, there := range []func(*pb.ValidateSessionRequest){away, other} {
		for act, want := range map[string]struct {
			first, then string
			flagged     bool
		}{"ignore": {"", "", false}, "flag": {"", "", true}, "step_up": {"step_up_required", "step_up_required", true}, "revoke": {"ended", "ended", false}} {
			synctest.Test(t, func(t *testing.T) {
				c := newSmall(t, nil)
				defer c.Close()

				c.policy(&pb.PutSessionPolicyRequest{Type: "web", OnNetworkChange: act, OnDeviceChange: act})
				m := c.login("alice", func(q *pb.CreateSessionRequest) { q.Ip, q.Device = "192.0.2.7", fields("id", "a") })
				if got := c.reason(m.Token, home); got != "" {
					t.Errorf("%s, from home: got reason %q, want none", act, got)
				}

				if got := c.reason(m.Token, there); got != want.first {
					t.Errorf("%s, from elsewhere: got reason %q, want %q", act, got, want.first)
				}

				time.Sleep(time.Second)
				if got := c.reason(m.Token, home); got != want.then {
					t.Errorf("%s, from home later: got reason %q, want %q", act, got, want.then)
				}

				about := c.get(m.SessionId)
				if about.Flagged != want.flagged || about.StepUpRequired != (act == "step_up") || (act == "revoke" && about.Ended != "suspicious") {
					t.Errorf("%s: got session %v, want %+v", act, about, want)
				}
			})
		}
	}
}

// After the user has authenticated again, the session is valid on the new device and has no flag. A rotation alone is
// not enough.
func TestStepUpNeedsProof(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newSmall(t, nil)
		defer c.Close()

		there := from("", fields("id", "b"))
		m := c.login("alice", func(q *pb.CreateSessionRequest) { q.Device = fields("id", "a") })
		if got := c.reason(m.Token, there); got != "step_up_required" {
			t.Fatalf("on another device: got reason %q, want step_up_required", got)
		}

		time.Sleep(time.Second)
		token := m.Token
		for _, proved := range []bool{false, true} {
			next, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: token, StepUpDone: proved, Device: fields("id", "b")})
			if err != nil {
				t.Fatal(err)
			}

			if got := c.reason(token); got != "rotated" {
				t.Errorf("old token: got reason %q, want rotated", got)
			}

			token = next.Token
			for range 3 {
				if got := c.reason(token, there); got != map[bool]string{false: "step_up_required"}[proved] {
					t.Errorf("after a rotation with step_up_done %v: got reason %q", proved, got)
				}
				time.Sleep(time.Second)
			}
		}

		if about := c.get(m.SessionId); about.StepUpRequired || about.Flagged || !proto.Equal(about.Device, fields("id", "b")) {
			t.Errorf("got session %v, want the new device without a flag", about)
		}
	})
}

// Otherwise, a session that is used in two places would cause a write for each use.
func TestFlaggedSessionIsRarelyFlaggedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newSmall(t, nil)
		defer c.Close()

		m := c.login("alice", func(q *pb.CreateSessionRequest) { q.Ip = "192.0.2.7" })
		for i := range 1000 {
			if got := c.reason(m.Token, from([]string{"192.0.2.7", "203.0.113.9"}[i%2], nil)); got != "" {
				t.Fatal(got)
			}
			time.Sleep(100 * time.Millisecond)
		}

		if n := c.Of("alice").Done(sessions.OpMark); n < 1 || n > 5 {
			t.Errorf("got %d marks in 100 s, want 1 to 5", n)
		}
	})
}
