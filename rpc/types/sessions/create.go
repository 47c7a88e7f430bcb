package sessions

import (
	"cmp"
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"math"
	"net/netip"
	"unicode/utf8"

	vtstruct "github.com/planetscale/vtprotobuf/types/known/structpb"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// sessionCallBytes is the initial buffer capacity for an encoded request. Larger requests grow the buffer.
const sessionCallBytes = 64

func call(op uint8, req interface{ Append([]byte) []byte }) fsm.Call {
	return fsm.Call{Type: sessions.TypeID, Op: op, Body: req.Append(make([]byte, 0, sessionCallBytes))}
}

func userKey(user string) sessions.UserKey { return sessions.NewUserKey(routing.Slot(user), user) }

// keyOf converts a client-supplied session id to a key. Ids of internal sessions map to a key that does not exist.
func keyOf(id sessiontoken.ID) sessions.Key {
	k := sessions.DecodeKey(id[:])
	if k.User == internalUser {
		return nonexistentKey(k)
	}
	return k
}

func idOf(k sessions.Key) (id sessiontoken.ID) {
	copy(id[:], k.Append(nil))
	return id
}

// secret returns a random secret for a token.
func secret() (s sessiontoken.Secret) {
	_, _ = rand.Read(s[:]) // never fails: crypto/rand stops the process instead
	return s
}

// Limits on the fields of a create request.
const (
	maxDeviceBytes    = 2 << 10
	maxAttributeBytes = 16 << 10
	maxAttributeCount = 64 // attributes per session
)

// planCreate validates a create request and plans its command.
func (s *service) planCreate(req *pb.CreateSessionRequest, who serve.RequestIdentity) (serve.Step, error) {
	user := userKey(req.UserId)
	t := tokens{cluster: s.cluster(), access: secret()}
	if req.RememberMe {
		t.refresh, t.family, t.hasRefresh = secret(), s.familyOf(who, user), true
	}

	respond := func(created *sessions.CreateResult) (proto.Message, error) {
		resp := t.message(created.Session, created.Until, created.RefreshUntil)
		resp.Evicted = created.Evicted
		return resp, nil
	}

	command := fsm.Noop()
	cmd, rejection := s.createCommand(req, user, &t)
	if rejection == nil {
		command = call(sessions.OpCreate, cmd)
	} else if who.Key == "" || who.Frame != nil {
		return serve.Step{}, rejection
	}

	step := stepTo(user.Slot(), command, respond)
	step.SlowPath = func(ctx context.Context, r serve.StepResult) (_ proto.Message, err error) {
		if rejection != nil { // an earlier attempt may have succeeded under another policy
			if r, err = s.earlierResult(ctx, user, rejection); err != nil {
				return nil, err
			}
		}

		created, err := decode[sessions.CreateResult](r.Body, r.Err())
		if err != nil {
			return nil, err
		}
		if created.Session.User != user { // the request fingerprint in an idempotency record can be forged
			return nil, fsm.Errorf(fsm.Conflict, "the stored result is that of a different request")
		}

		if err := s.reissueTokens(ctx, created.Session, t.reissue(created.Session, r.ExecutedAt)); err != nil {
			return nil, err
		}
		return respond(created)
	}
	return step, nil
}

// earlierResult returns the result of the command that an earlier attempt of the request in ctx has executed in the user's shard. If
// there is none, it returns rejection.
func (s *service) earlierResult(ctx context.Context, user sessions.UserKey, rejection error) (serve.StepResult, error) {
	caller := serve.CallerOf(ctx, s.node)
	if !caller.IsRetry {
		return serve.StepResult{}, rejection
	}

	shard, err := serve.ShardAt(s.node, user.Slot())
	if err != nil {
		return serve.StepResult{}, err
	}

	// The no-op takes the place of a missing command, so that a delayed attempt cannot execute it after the rejection.
	out, err := caller.Propose(ctx, shard, serve.CallID{Number: 1}, fsm.Noop())
	if err := cmp.Or(err, out.Err()); err != nil {
		return serve.StepResult{}, err
	}
	if len(out.Results) != 1 || out.Results[0].Code == fsm.Skipped {
		return serve.StepResult{}, rejection
	}
	return serve.StepResult{Result: out.Results[0], ExecutedAt: out.Time, Replayed: true}, nil
}

// createCommand validates a create request against the current policy, and returns the command that issues t.
func (s *service) createCommand(req *pb.CreateSessionRequest, user sessions.UserKey, t *tokens) (*sessions.CreateRequest, error) {
	kind := sessions.Web
	if req.Type != "" {
		if kind = kindNamed(req.Type); kind == 0 {
			return nil, errKindName(req.Type)
		}
	}

	policy := s.policies.of(kind)
	if err := check.UserID("user_id", req.UserId); err != nil {
		return nil, err
	}

	cmd := sessions.CreateRequest{
		User: user, Kind: kind, MaxSessions: policy.Sessions, MaxDevices: policy.Devices,
		Device: deviceHash(req.Device), Login: nameHash(req.Login), Evict: policy.OnLimit == onLimitEvict,
	}

	var err error
	if cmd.IdleTimeout, err = timeoutMillis("idle_timeout", req.IdleTimeout, policy.Idle, true); err != nil {
		return nil, err
	}

	if cmd.AccessTTL, err = timeoutMillis("absolute_timeout", req.AbsoluteTimeout, policy.Absolute, false); err != nil {
		return nil, err
	}

	if req.OnLimit != "" {
		if err := check.OneOf("on_limit", req.OnLimit, onLimitChoices...); err != nil {
			return nil, err
		}
		cmd.Evict = req.OnLimit == onLimitEvict
	}

	if req.MaxSessions != nil {
		cmd.MaxSessions = *req.MaxSessions
	}
	if cmd.MaxSessions > sessions.MaxSessions {
		return nil, errMaxSessions
	}
	if req.MaxDevices != nil {
		cmd.MaxDevices = *req.MaxDevices
	}

	// A policy's limits count only sessions of its kind, whereas limits in the request count all of the user's sessions.
	if serve.AllHaveLevel(s.node, fsm.RulesLevel) {
		cmd.SessionsOfKind = req.MaxSessions == nil && cmd.MaxSessions > 0
		cmd.DevicesOfKind = req.MaxDevices == nil && cmd.MaxDevices > 0
		cmd.Impersonated = req.Impersonator != ""
	}

	// An impersonated session is exempt from the limits, and must not evict the user's own sessions.
	if req.Impersonator != "" {
		cmd.MaxSessions = 0
		cmd.MaxDevices = 0
		cmd.Evict = false
	}

	if cmd.MaxDevices > 0 && cmd.Device == 0 {
		return nil, serve.Invalidf("the device is missing: it is required because users of %s sessions can have at most %d devices", policy.Type, cmd.MaxDevices)
	}

	profile, err := profileOf(req, policy)
	if err != nil {
		return nil, err
	}

	if cmd.Profile, err = s.encrypt(profile, cmd.User, profilePart); err != nil {
		return nil, err
	}
	if len(cmd.Profile) > sessions.MaxProfile {
		return nil, serve.Invalidf("the data about the user, the device and the login has %d bytes, at most %d are allowed", len(cmd.Profile), sessions.MaxProfile)
	}

	if len(req.Attributes.GetFields()) > 0 {
		if err := checkAttributes(req.Attributes); err != nil {
			return nil, err
		}
		if cmd.Attributes, err = s.encrypt(req.Attributes, cmd.User, attributesPart); err != nil {
			return nil, err
		}
	}

	cmd.Access = t.access.Hash()

	if req.RememberMe {
		if cmd.RefreshTTL, err = timeoutMillis("refresh_timeout", req.RefreshTimeout, policy.Refresh, false); err != nil {
			return nil, err
		}
		cmd.Refresh, cmd.Family = t.refresh.Hash(), t.family.Hash()
	} else if req.RefreshTimeout != nil {
		return nil, serve.Invalidf("refresh_timeout is only for sessions with remember_me")
	}
	return &cmd, nil
}

// timeoutMillis converts a timeout to milliseconds, or returns fallback if it is not set. If allowZero is true, 0 is accepted and
// means no timeout.
func timeoutMillis(name string, seconds *float64, fallback fsm.Millis, allowZero bool) (fsm.Millis, error) {
	if seconds == nil {
		return fallback, nil
	}
	if *seconds == 0 && allowZero {
		return 0, nil
	}

	ms := math.Round(*seconds * 1000)
	if !(ms >= 1000 && ms <= float64(sessions.MaxLife)) {
		return 0, serve.Invalidf("%s must be 1 to %d seconds", name, sessions.MaxLife/1000)
	}
	return fsm.Millis(ms), nil
}

// profileOf validates the user, device and login fields of a request and returns them as an unencrypted profile.
func profileOf(req *pb.CreateSessionRequest, policy *policy) (*pb.SessionProfile, error) {
	if err := checkDevice(req.Device); err != nil {
		return nil, err
	}

	device, err := encodeDevice(req.Device)
	if err != nil {
		return nil, err
	}

	p := &pb.SessionProfile{
		UserId: req.UserId, Device: device, DeviceHash: deviceHash(req.Device), Ip: req.Ip, IpBinding: req.IpBinding, DeviceBinding: req.DeviceBinding,
		Login: req.Login, Service: req.Service, Impersonator: req.Impersonator,
	}

	err = cmp.Or(serve.CheckText("login", req.Login), serve.CheckText("service", req.Service), serve.CheckText("impersonator", req.Impersonator))
	if err != nil {
		return nil, err
	}

	if req.Ip != "" {
		if _, err := parseIP(req.Ip); err != nil {
			return nil, err
		}
	}

	p.IpBinding = cmp.Or(p.IpBinding, policy.IPBinding)
	if err := check.OneOf("ip_binding", p.IpBinding, bindingChoices...); err != nil {
		return nil, err
	}

	switch {
	case p.IpBinding != bindingOff && req.Ip == "":
		return nil, serve.Invalidf("ip_binding %s needs the ip", p.IpBinding)
	case req.DeviceBinding && p.DeviceHash == 0:
		return nil, serve.Invalidf("device_binding needs the device")
	}
	return p, nil
}

// encodeDevice returns the encoding of a device, or nil if it has no fields.
func encodeDevice(d *structpb.Struct) ([]byte, error) {
	if len(d.GetFields()) == 0 {
		return nil, nil
	}

	b, err := (*vtstruct.Struct)(d).MarshalVT()
	if err != nil {
		return nil, serve.Invalidf("device: %v", err)
	}
	return b, nil
}

func checkDevice(d *structpb.Struct) error {
	if size := proto.Size(d); size > maxDeviceBytes {
		return serve.Invalidf("device has %d bytes, at most %d are allowed", size, maxDeviceBytes)
	}

	for _, name := range deviceIDFields {
		switch d.GetFields()[name].GetKind().(type) {
		case nil, *structpb.Value_StringValue, *structpb.Value_NullValue:
		default:
			return serve.Invalidf("device: %s must be a string", name)
		}
	}
	return checkStruct("device", d)
}

// deviceIDFields lists the fields that identify a device. The first non-empty field is used.
var deviceIDFields = [...]string{"fingerprint", "id"}

func parseIP(text string) (netip.Addr, error) {
	a, err := netip.ParseAddr(text)
	if err != nil || a.Zone() != "" {
		return a, serve.Invalidf("ip %q is not an IP address", text[:min(len(text), 64)])
	}
	return a.Unmap(), nil
}

func checkAttributes(a *structpb.Struct) error {
	switch {
	case len(a.Fields) > maxAttributeCount:
		return serve.Invalidf("there are %d attributes, at most %d are allowed", len(a.Fields), maxAttributeCount)
	case proto.Size(a) > maxAttributeBytes:
		return serve.Invalidf("the attributes have %d bytes, at most %d are allowed", proto.Size(a), maxAttributeBytes)
	}
	return checkStruct("attributes", a)
}

// maxDepth is the maximum depth of nested values.
const maxDepth = 16

var errNotUTF8 = errors.New("is not UTF-8")

// checkStruct returns an error if a value could be stored but could not be returned as JSON: NaN, a value without a type, or
// text that is not UTF-8.
func checkStruct(name string, s *structpb.Struct) error {
	for field, v := range s.GetFields() {
		err := checkValue(v, maxDepth)
		if !utf8.ValidString(field) {
			err = errNotUTF8
		}
		if err != nil {
			return serve.Invalidf("%s: %q %v", name, field[:min(len(field), 64)], err)
		}
	}
	return nil
}

func checkValue(v *structpb.Value, depth int) error {
	if depth == 0 {
		return errors.New("is nested too deeply")
	}

	switch v := v.GetKind().(type) {
	case nil:
		return errors.New("has no value")
	case *structpb.Value_NumberValue:
		if math.IsNaN(v.NumberValue) || math.IsInf(v.NumberValue, 0) {
			return errors.New("is not a number")
		}
	case *structpb.Value_StringValue:
		if !utf8.ValidString(v.StringValue) {
			return errNotUTF8
		}
	case *structpb.Value_ListValue:
		for _, elem := range v.ListValue.GetValues() {
			if err := checkValue(elem, depth-1); err != nil {
				return err
			}
		}
	case *structpb.Value_StructValue:
		for name, elem := range v.StructValue.GetFields() {
			if !utf8.ValidString(name) {
				return errNotUTF8
			}
			if err := checkValue(elem, depth-1); err != nil {
				return err
			}
		}
	}

	return nil
}

// deviceHash identifies a device by hashing its fingerprint, falling back to its id and then to all of its fields. It returns 0 if
// there is no device.
func deviceHash(d *structpb.Struct) uint64 {
	if len(d.GetFields()) == 0 {
		return 0
	}

	for _, name := range deviceIDFields {
		if text := d.Fields[name].GetStringValue(); text != "" {
			return nameHash(text)
		}
	}

	text, err := proto.MarshalOptions{Deterministic: true}.Marshal(d)
	if err != nil {
		return 0
	}
	return nameHash(string(text))
}

// nameHash hashes a string so that shards can compare it without seeing it. It returns 0 for an empty string.
func nameHash(text string) uint64 {
	if text == "" {
		return 0
	}
	sum := sha256.Sum256([]byte(text))
	return max(binary.BigEndian.Uint64(sum[:]), 1)
}
