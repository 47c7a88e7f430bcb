package notifications

import (
	"cmp"
	"context"
	"crypto/ecdh"
	"encoding/hex"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/provider"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	maxDeviceAddressBytes = 2048
	// maxClaimAttempts is how many times a registration tries to take over an address. Each try uses two commands.
	maxClaimAttempts = 5
)

// putDevice registers a device. Registration takes several commands, which are described in fsm/types/notifications/devices.go.
func (s *service) putDevice(ctx context.Context, req *pb.PushDevice) (*pb.Accepted, error) {
	device, err := deviceOf(req)
	if err == nil {
		err = s.checkProviderOf(ctx, device)
	}
	if err != nil {
		return nil, err
	}

	request := shards.Begin(ctx, s.node)

	device.Claim = request.Caller.ID | 1 // must be nonzero, because 0 means that an address has no owner
	staged, err := shards.Next[state.Staged](ctx, request, machine.OpStageDevice, &state.StageDevice{User: req.UserId, Device: device})
	if err != nil {
		return nil, err
	}

	if !staged.Active {
		if err := takeAddress(ctx, request, req.UserId, device); err != nil {
			return nil, err
		}
	}

	// A registration shows that the token is alive, whatever a provider has said before.
	if shards.HasSuppressionList(s.node) {
		lift := machine.LiftGoneDevice(shards.DeviceAddress(device.Address), req.UserId)
		if _, err := shards.Named[state.Lifted](ctx, s.node, "revive", machine.OpLift, lift); err != nil {
			return nil, err
		}
	}

	return &pb.Accepted{}, shards.ReleaseAddresses(ctx, s.node, staged.Dropped)
}

// takeAddress makes user the owner of a staged device's address, removing the device from any previous owner, and then activates the
// device.
func takeAddress(ctx context.Context, request *shards.Request, user string, device *state.Device) error {
	claim := &state.Claim{Address: shards.AddressKey(device.Address), Owner: &state.Owner{User: user, Claim: device.Claim}}
	for range maxClaimAttempts {
		owner, err := shards.Next[state.Owner](ctx, request, machine.OpClaim, claim)
		if err != nil {
			return err
		}

		ref := &state.DeviceRef{User: owner.User, Claim: owner.Claim}
		if owner.Claim == device.Claim {
			_, err := shards.Next[state.Empty](ctx, request, machine.OpActivateDevice, ref)
			return err
		}

		if _, err := shards.Next[state.Dropped](ctx, request, machine.OpDropDevice, ref); err != nil {
			return err
		}
		claim.Expected = owner.Claim
	}

	return fsm.Errorf(fsm.Conflict, "other requests are registering the same token: send a new request")
}

// deviceOf validates a registration and returns the device in its stored form.
func deviceOf(req *pb.PushDevice) (*state.Device, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	c.Add(check.Name("device_id", req.DeviceId, maxNameBytes))
	c.Add(serve.CheckLongText("provider", req.Provider, maxLabelBytes))
	c.Add(check.OneOf("platform", req.Platform, "ios", "android", "web"))

	d := &state.Device{Id: req.DeviceId, Platform: req.Platform, Provider: req.Provider, Address: req.Token}
	switch {
	case (req.Token == "") == (req.Subscription == nil):
		c.Failf("a device needs either a token or a subscription")
	case req.Subscription == nil:
		c.Add(check.Name("token", req.Token, maxDeviceAddressBytes))
		if _, err := hex.DecodeString(req.Token); err == nil && req.Platform == "ios" {
			d.Address = strings.ToLower(req.Token) // hex is case-insensitive, so two spellings must not have different owners
		}
	default:
		d.Address = req.Subscription.Endpoint
		c.Add(check.Name("subscription.endpoint", d.Address, maxDeviceAddressBytes))
		c.Between("subscription.expiration_time", req.Subscription.GetExpirationTime(), 0, serve.MaxTimestampMillis)
		d.PublicKey, d.Auth = checkPushKeys(&c, req.Subscription.Keys)
	}

	return d, c.Err
}

func checkPushKeys(c *check.Fields, keys *pb.PushKeys) (publicKey, auth []byte) {
	const authSize = 16
	publicKey, err := channel.DecodeKey(keys.GetP256Dh())
	if err == nil {
		_, err = ecdh.P256().NewPublicKey(publicKey)
	}
	if err != nil {
		c.Failf("subscription.keys.p256dh must be a public P-256 key in base64url, as the browser has returned it")
	}
	if auth, err = channel.DecodeKey(keys.GetAuth()); err != nil || len(auth) != authSize {
		c.Failf("subscription.keys.auth must be %d bytes in base64url, as the browser has returned it", authSize)
	}
	return publicKey, auth
}

// checkProviderOf rejects a device that its provider cannot serve. If the provider does not exist, it only adds a warning, because the
// provider may be created later.
func (s *service) checkProviderOf(ctx context.Context, d *state.Device) error {
	kind := provider.KindFor(d)
	ofKind := s.providers.OfKind(kind)
	named := s.providers.Named(d.Provider)
	switch {
	case s.providers.ForDevice(d) != nil:
		if d.Provider == "" && len(ofKind) > 1 {
			serve.Warnf(ctx, "there are several providers of the kind %s, and the device uses only the oldest: set provider", kind)
		}
	case named != nil && named.Config.Kind != kind:
		return serve.Invalidf("the provider %q has the kind %s, which cannot reach this device", d.Provider, named.Config.Kind)
	case kind == channel.WebPush && (named != nil || (d.Provider == "" && len(ofKind) > 0) || !channel.AllowsEndpoint(nil, d.Address)):
		return serve.Invalidf("subscription.endpoint must be an https URL at one of the hosts of its webpush provider")
	default:
		serve.Warnf(ctx, "the device has no provider yet, so it gets no messages: add one of the kind %s", kind)
	}

	return nil
}

func (s *service) deleteDevice(ctx context.Context, req *pb.PushDeviceRequest) (*pb.Accepted, error) {
	if err := cmp.Or(check.UserID("user_id", req.UserId), check.Name("device_id", req.DeviceId, maxNameBytes)); err != nil {
		return nil, err
	}

	request := shards.Begin(ctx, s.node)

	dropped, err := shards.Next[state.Dropped](ctx, request, machine.OpDropDevice, &state.DeviceRef{User: req.UserId, Id: req.DeviceId})
	if err != nil {
		return nil, err
	}
	return &pb.Accepted{}, shards.ReleaseAddresses(ctx, s.node, dropped.Devices)
}
