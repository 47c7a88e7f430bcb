package sessions

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// nested returns a value wrapped in n levels of lists and structs.
func nested(n int) *structpb.Value {
	v := structpb.NewBoolValue(true)
	for i := range n {
		if i%2 == 0 {
			v = structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{v}})
		} else {
			v = structpb.NewStructValue(&structpb.Struct{Fields: map[string]*structpb.Value{"x": v}})
		}
	}
	return v
}

// structOf returns a struct whose only field, "a", has the value v.
func structOf(v *structpb.Value) *structpb.Struct {
	return &structpb.Struct{Fields: map[string]*structpb.Value{"a": v}}
}

func structWithFields(n int) *structpb.Struct {
	s := &structpb.Struct{Fields: make(map[string]*structpb.Value)}
	for i := range n {
		s.Fields[fmt.Sprint("name", i)] = structpb.NewBoolValue(true)
	}
	return s
}

var notUTF8 = &structpb.Struct{Fields: map[string]*structpb.Value{"\xff": structpb.NewBoolValue(true)}}

// badStructs holds values that are invalid both as a device and as attributes.
var badStructs = map[string]*structpb.Struct{
	"not a number": structOf(structpb.NewNumberValue(math.NaN())), "infinite": structOf(structpb.NewNumberValue(math.Inf(-1))),
	"no value": structOf(&structpb.Value{}), "nothing": structOf(nil), "no value in a list": structOf(structpb.NewListValue(&structpb.ListValue{Values: []*structpb.Value{nil}})),
	"a text that is not UTF-8": structOf(structpb.NewStringValue("\xff")), "a name that is not UTF-8": notUTF8,
	"a name in a value that is not UTF-8": structOf(structpb.NewStructValue(notUTF8)), "too deep": structOf(nested(maxDepth)),
	"too large": structOf(structpb.NewStringValue(strings.Repeat("x", maxAttributeBytes))),
}

// Invalid logins must not reach a shard. The error must be short and name the field.
func TestInvalidLoginsAreRejected(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	type login = pb.CreateSessionRequest
	tests := map[string]struct {
		edit     func(*login)
		wantText string
	}{
		"no user":            {func(req *login) { req.UserId = "" }, "user_id"},
		"a long user":        {func(req *login) { req.UserId = strings.Repeat("x", 257) }, "user_id"},
		"NUL in the user":    {func(req *login) { req.UserId = "a\x00b" }, "user_id"},
		"no UTF-8":           {func(req *login) { req.UserId = "\xff" }, "user_id"},
		"another type":       {func(req *login) { req.Type = "desktop" }, "type"},
		"a very long type":   {func(req *login) { req.Type = strings.Repeat("x", 1<<20) }, "type"},
		"no address":         {func(req *login) { req.Ip = "localhost" }, "ip"},
		"an address's zone":  {func(req *login) { req.Ip = "fe80::1%eth0" }, "ip"},
		"a very long ip":     {func(req *login) { req.Ip = strings.Repeat("é", 1<<20) }, "ip"},
		"another binding":    {func(req *login) { req.IpBinding = "loose" }, "ip_binding"},
		"a binding to none":  {func(req *login) { req.IpBinding = "exact" }, "ip"},
		"a device to none":   {func(req *login) { req.DeviceBinding = true }, "device"},
		"devices of none":    {func(req *login) { req.MaxDevices = proto.Uint32(1) }, "device"},
		"too many sessions":  {func(req *login) { req.MaxSessions = proto.Uint32(sessions.MaxSessions + 1) }, "max_sessions"},
		"another limit":      {func(req *login) { req.OnLimit = "drop" }, "on_limit"},
		"a long login":       {func(req *login) { req.Login = strings.Repeat("x", serve.MaxFieldBytes+1) }, "login"},
		"NUL in the service": {func(req *login) { req.Service = "\x00" }, "service"},
		"no impersonator":    {func(req *login) { req.Impersonator = "\xff" }, "impersonator"},
		"refresh of nothing": {func(req *login) { req.RefreshTimeout = proto.Float64(60) }, "refresh_timeout"},
		"no life":            {func(req *login) { req.AbsoluteTimeout = proto.Float64(0) }, "absolute_timeout"},
		"many attributes":    {func(req *login) { req.Attributes = structWithFields(maxAttributeCount + 1) }, "attributes"},
		"a large device":     {func(req *login) { req.Device = structOf(structpb.NewStringValue(strings.Repeat("x", maxDeviceBytes))) }, "device"},
	}

	for name, bad := range map[string]float64{"NaN": math.NaN(), "-1": -1, "1 ms": 0.001, "infinite": math.Inf(1), "-infinite": math.Inf(-1), "huge": 1e300, "too long": float64(sessions.MaxLife)/1000 + 1} {
		tests["idle "+name] = struct {
			edit     func(*login)
			wantText string
		}{func(req *login) { req.IdleTimeout = &bad }, "idle_timeout"}

		tests["absolute "+name] = struct {
			edit     func(*login)
			wantText string
		}{func(req *login) { req.AbsoluteTimeout = &bad }, "absolute_timeout"}

		tests["refresh "+name] = struct {
			edit     func(*login)
			wantText string
		}{func(req *login) { req.RefreshTimeout, req.RememberMe = &bad, true }, "refresh_timeout"}
	}

	for name, bad := range badStructs {
		tests["attributes: "+name] = struct {
			edit     func(*login)
			wantText string
		}{func(req *login) { req.Attributes = bad }, "attributes"}

		tests["device: "+name] = struct {
			edit     func(*login)
			wantText string
		}{func(req *login) { req.Device = bad }, "device"}
	}

	for name, tt := range tests {
		req := &login{UserId: "alice"}
		tt.edit(req)
		_, err := c.Create(t.Context(), req)
		if serve.KindOf(err) != serve.Invalid || !strings.Contains(err.Error(), tt.wantText) || len(err.Error()) > 600 {
			t.Errorf("%s: got error %.600v, want a short INVALID about %s", name, err, tt.wantText)
		}
	}

	for id, s := range c.Shards {
		if s.Entries != 0 {
			t.Errorf("shard %d: got %d entries, want 0", id, s.Entries)
		}
	}

	c.login("alice", func(l *login) { l.Attributes, l.Device = structOf(nested(maxDepth-1)), structOf(nested(maxDepth-1)) })
}

// The device in a validation request may be stored in the session, so it must pass the same checks as the device in a login.
func TestInvalidValidationsAreRejected(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	m := c.login("alice", func(req *pb.CreateSessionRequest) { req.Type, req.Device = "api", fields("id", "a") })
	for name, bad := range badStructs {
		if _, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: m.Token, Device: bad}); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: got error %v, want INVALID", name, err)
		}
	}

	for _, ip := range []string{"x", "192.0.2.1:80", "fe80::1%eth0"} {
		if _, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: m.Token, Ip: ip}); serve.KindOf(err) != serve.Invalid {
			t.Errorf("%s: got error %v, want INVALID", ip, err)
		}
	}
}

// badTokens returns invalid access tokens, each mapped to the reason that Validate should return for it.
func badTokens(t *testing.T, c *testCluster) map[string]string {
	m := c.login("mallory", func(req *pb.CreateSessionRequest) { req.RememberMe = true })
	token, err := sessiontoken.Parse(m.Token, sessiontoken.Access, c.sessions.cluster())
	if err != nil {
		t.Fatal(err)
	}

	foreign := token
	forged := token
	unknown := token
	foreign.Cluster = sessiontoken.ClusterOf("elsewhere")
	forged.Secret[0]++
	unknown.Session[20]++

	return map[string]string{
		"": "malformed", "hfs_": "malformed", m.Token[:len(m.Token)-1]: "malformed", m.Token + "A": "malformed", strings.ToUpper(m.Token): "malformed",
		*m.RefreshToken: "malformed", m.SessionId: "malformed", strings.Repeat("hfs_", 1<<18): "malformed",
		foreign.String(): "foreign", forged.String(): "unknown", unknown.String(): "unknown",
	}
}

// The response must have the reason, but no session.
func TestBadTokens(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for token, reason := range badTokens(t, c) {
		m, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: token})
		if err != nil || m.Valid || m.Reason != reason || m.Session != nil {
			t.Errorf("%.50s: got %v, error %v; want reason %s without a session", token, m, err, reason)
		}

		for what, call := range map[string]func() error{
			"rotate": func() error { _, err := c.Rotate(t.Context(), &pb.RotateSessionRequest{Token: token}); return err },
			"logout": func() error { _, err := c.Logout(t.Context(), &pb.LogoutRequest{Token: token}); return err },
			"refresh": func() error {
				_, err := c.Refresh(t.Context(), &pb.RefreshSessionRequest{RefreshToken: "x" + token})
				return err
			},
		} {
			if what == "logout" && strings.HasPrefix(token, "hfr_") {
				continue // logout accepts refresh tokens
			}
			if err := call(); serve.KindOf(err) != serve.TokenRejected || (what != "refresh" && !strings.Contains(err.Error(), reason)) {
				t.Errorf("%s with %.50s: got error %v, want TOKEN_REFUSED with %s", what, token, err, reason)
			}
		}
	}
}

// Response times must not reveal what is wrong with a token. So even a token that the node could reject locally causes a shard query.
func TestEveryValidationQueriesOneShard(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	for token, reason := range badTokens(t, c) {
		before := c.QueryCount.Load()
		if m, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: token}); err != nil || m.Reason != reason {
			t.Errorf("%.50s: got %v, error %v; want reason %s", token, m, err, reason)
		}
		if n := c.QueryCount.Load() - before; n != 1 {
			t.Errorf("%.50s (%s): got %d queries, want 1", token, reason, n)
		}
	}
}

func TestInvalidIDsAndConditionsAreRejected(t *testing.T) {
	c := newTestCluster(t, nil)
	defer c.Close()

	m := c.login("alice")
	for _, id := range []string{"", "ses_", "alice", m.Token, m.SessionId + "A", m.SessionId[:len(m.SessionId)-1]} {
		_, getErr := c.Get(t.Context(), &pb.GetSessionRequest{SessionId: id})
		_, revokeErr := c.Revoke(t.Context(), &pb.RevokeSessionRequest{SessionId: id})
		_, setErr := c.SetAttributes(t.Context(), &pb.SetAttributesRequest{SessionId: id, Remove: []string{"x"}})
		if serve.KindOf(getErr) != serve.Invalid || serve.KindOf(revokeErr) != serve.Invalid || serve.KindOf(setErr) != serve.Invalid {
			t.Errorf("%q: got errors %v, %v, %v; want INVALID", id, getErr, revokeErr, setErr)
		}
		if id == "" {
			continue // an empty except is allowed
		}
		if _, err := c.RevokeUser(t.Context(), &pb.RevokeUserRequest{UserId: "alice", Except: id}); serve.KindOf(err) != serve.Invalid {
			t.Errorf("except %q: got error %v, want INVALID", id, err)
		}
	}

	if _, err := c.RevokeUser(t.Context(), &pb.RevokeUserRequest{UserId: "bob", Except: m.SessionId}); serve.KindOf(err) != serve.Invalid {
		t.Errorf("except with a session of another user: got error %v, want INVALID", err)
	}
	if _, err := c.Get(t.Context(), &pb.GetSessionRequest{SessionId: (sessiontoken.ID{1}).String()}); serve.KindOf(err) != serve.NotFound {
		t.Errorf("unknown session: got error %v, want NOT_FOUND", err)
	}
	if _, err := c.SetAttributes(t.Context(), &pb.SetAttributesRequest{SessionId: m.SessionId}); serve.KindOf(err) != serve.Invalid {
		t.Errorf("no change: got error %v, want INVALID", err)
	}

	for name, bad := range badStructs {
		if _, err := c.SetAttributes(t.Context(), &pb.SetAttributesRequest{SessionId: m.SessionId, Set: bad}); serve.KindOf(err) != serve.Invalid {
			t.Errorf("attributes, %s: got error %v, want INVALID", name, err)
		}
	}

	for name, req := range map[string]*pb.RevokeMatchingRequest{
		"no condition": {}, "a dry run without one": {DryRun: true}, "type": {Type: "x"}, "range": {IpRange: "192.0.2.0/33"}, "next": {Type: "web", Next: "x"},
		"a very long range": {IpRange: strings.Repeat("1", 1<<20)}, "date": {CreatedBefore: &timestamppb.Timestamp{Nanos: -1}},
	} {
		if _, err := c.RevokeMatching(t.Context(), req); serve.KindOf(err) != serve.Invalid || len(err.Error()) > 600 {
			t.Errorf("%s: got error %.600v, want a short INVALID", name, err)
		}
	}
}

// paddingAEAD is an AEAD that does not encrypt, but adds more overhead than a real AEAD.
type paddingAEAD struct{}

const paddingBytes = 40

func (paddingAEAD) Encrypt(text, _ []byte) ([]byte, error) {
	return slices.Concat(text, make([]byte, paddingBytes)), nil
}

func (paddingAEAD) Decrypt(text, _ []byte) ([]byte, error) {
	if len(text) < paddingBytes {
		return nil, errors.New("too short")
	}
	return text[:len(text)-paddingBytes], nil
}

// A command that a shard cannot decode would halt the shard. So every request that passes validation must fit the shard's size limits,
// even when it is encrypted.
func TestLargestSessionIsAccepted(t *testing.T) {
	for name, c := range map[string]*testCluster{"plain": newTestCluster(t, nil), "encrypted": newTestCluster(t, paddingAEAD{})} {
		defer c.Close()
		text := strings.Repeat("x", serve.MaxFieldBytes)
		ip := "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff"

		large := func(size int) *structpb.Struct {
			s := structOf(structpb.NewStringValue(""))
			s.Fields["a"] = structpb.NewStringValue(strings.Repeat("x", size-proto.Size(s)-5))
			for proto.Size(s) < size {
				s.Fields["a"] = structpb.NewStringValue(s.Fields["a"].GetStringValue() + "x")
			}
			return s
		}

		req := &pb.CreateSessionRequest{
			UserId: text[:256], Type: "api", Login: text, Service: text, Impersonator: text, Ip: ip, IpBinding: "subnet", DeviceBinding: true,
			Device: large(maxDeviceBytes), Attributes: large(maxAttributeBytes), RememberMe: true, MaxSessions: proto.Uint32(sessions.MaxSessions),
			MaxDevices: proto.Uint32(math.MaxUint32), IdleTimeout: proto.Float64(float64(sessions.MaxLife) / 1000),
			AbsoluteTimeout: proto.Float64(float64(sessions.MaxLife) / 1000), RefreshTimeout: proto.Float64(float64(sessions.MaxLife) / 1000),
		}

		m, err := c.Create(t.Context(), req)
		if serve.KindOf(err) == serve.Invalid && strings.Contains(err.Error(), "bytes") { // the maximum of all fields together is too large, so make one smaller
			for n := serve.MaxFieldBytes; serve.KindOf(err) == serve.Invalid && n > 0; n-- {
				req.Service = text[:n]
				m, err = c.Create(t.Context(), req)
			}
			t.Logf("%s: the service can have %d bytes", name, len(req.Service))
		}

		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}

		resp, err := c.Validate(t.Context(), &pb.ValidateSessionRequest{Token: m.Token, Ip: ip, Device: req.Device})
		if err != nil || !resp.Valid || !proto.Equal(resp.Session.Attributes, req.Attributes) || !proto.Equal(resp.Session.Device, req.Device) {
			t.Errorf("%s: got error %v, or data that differs from what was stored", name, err)
		}

		if _, err := c.SetAttributes(t.Context(), &pb.SetAttributesRequest{SessionId: m.SessionId, Set: structOf(structpb.NewStringValue(""))}); err != nil {
			t.Errorf("%s: %v", name, err)
		}

		for what, more := range map[string]*pb.SetAttributesRequest{
			"names": {Set: structWithFields(maxAttributeCount)}, "bytes": {Set: large(maxAttributeBytes + 1)},
		} {
			more.SessionId = m.SessionId
			if _, err := c.SetAttributes(t.Context(), more); serve.KindOf(err) != serve.Invalid {
				t.Errorf("%s: too many %s: got error %v, want INVALID", name, what, err)
			}
		}

		hash := make([]byte, 32)
		for i, size := range []int{sessions.MaxSaved - 256, sessions.MaxSaved - 255, sessions.MaxSaved + 1} {
			r := c.frame(1, uint64(i+1), methodSave, &pb.SavedSession{TokenHash: hash, ExpiresAtMs: math.MaxInt64, Data: make([]byte, size)}, &pb.SavedSession{})
			if (r.Code == 0) != (i == 0) {
				t.Errorf("%s: saved session of %d bytes: got %v, want accepted %v", name, size, r, i == 0)
			}
		}
	}
}
