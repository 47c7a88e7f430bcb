package sessions

import (
	"net/netip"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// assessRisk checks the address and device that presented a token against the session's bindings and risk policy, and records any
// risk signal. It returns the reason for rejecting the token, or "" to accept it.
func (s *service) assessRisk(i *sessions.Info, profile *pb.SessionProfile, p *presentation, now fsm.Time) (string, error) {
	policy := s.policies.of(i.Kind)
	sameDevice := p.hash == 0 || profile.DeviceHash == 0 || p.hash == profile.DeviceHash

	switch {
	case !boundIPAllows(profile, p.ip):
		return reasonIP, nil
	case !boundDeviceAllows(profile, p.hash):
		return reasonDevice, nil
	}

	// Requests that violate a binding were rejected above, so an attacker who tries a stolen token cannot get the user's session
	// flagged.
	var alternating, moved bool
	if own := ownAddress(profile, p.ip); own != nil && *own == "" {
		if sameDevice {
			s.storeOtherIP(i, profile, p.ip)
		}
	} else if own != nil {
		from, err := parseIP(*own)
		if err != nil {
			return "", err
		}

		before := network(from)
		there := network(p.ip)
		alternating = policy.onTwoNetworks != 0 && s.activity.travel.observe(i.Session, before, there, now)
		moved = before != there && s.shouldRaise(i, policy.onNetwork, now)
	}

	switch {
	case !sameDevice && s.shouldRaise(i, policy.onDevice, now) && !(moved && policy.onNetwork > policy.onDevice):
		return s.raiseSignal(i, sessions.DeviceChanged, policy.onDevice, profile, p), nil
	// This case bypasses shouldRaise: the network change may already have flagged the session, but TwoNetworks is a stronger
	// signal.
	case alternating && !(moved && policy.onNetwork > policy.onTwoNetworks) && s.activity.travel.shouldReport(i.Session, i.Flagged && policy.onTwoNetworks == sessions.Flag, now):
		return s.raiseSignal(i, sessions.TwoNetworks, policy.onTwoNetworks, profile, p), nil
	case moved:
		return s.raiseSignal(i, sessions.NetworkChanged, policy.onNetwork, profile, p), nil
	}

	return "", nil
}

// Reasons why a binding rejects a token.
const reasonIP, reasonDevice = "ip_mismatch", "device_mismatch"

// boundIPAllows reports whether a session may be used from an address, which is invalid if it is not known.
func boundIPAllows(profile *pb.SessionProfile, ip netip.Addr) bool {
	if profile.IpBinding == "" || profile.IpBinding == bindingOff {
		return true
	}

	bound, err := parseIP(profile.Ip)
	if err != nil || !ip.IsValid() {
		return false
	}
	return bound == ip || (profile.IpBinding == bindingSubnet && network(bound) == network(ip))
}

// boundDeviceAllows reports whether a session may be used on a device, whose hash is 0 if it is not known.
func boundDeviceAllows(profile *pb.SessionProfile, hash uint64) bool {
	return !profile.DeviceBinding || (hash != 0 && hash == profile.DeviceHash)
}

// ownAddress returns the field of the profile with the session's address of the same family as ip. Each family has its
// own field, because many users switch between IPv4 and IPv6 all the time. It returns nil if the session or the request
// has no address.
func ownAddress(profile *pb.SessionProfile, ip netip.Addr) *string {
	if profile.Ip == "" || !ip.IsValid() {
		return nil
	}
	if first, err := parseIP(profile.Ip); err == nil && first.Is4() != ip.Is4() {
		return &profile.OtherIp
	}
	return &profile.Ip
}

// storeOtherIP stores the first address seen in the session's other address family.
func (s *service) storeOtherIP(i *sessions.Info, profile *pb.SessionProfile, ip netip.Addr) {
	next := proto.Clone(profile).(*pb.SessionProfile)
	next.OtherIp = ip.String()
	if ciphertext, err := s.encrypt(next, i.Session.User, profilePart); err == nil && len(ciphertext) <= sessions.MaxProfile {
		s.activity.amend(sessions.AmendRequest{Session: i.Session, Profile: ciphertext})
	}
}

// network returns the network of an address, which a household or an office shares.
func network(a netip.Addr) netip.Prefix {
	bits := networkBits6
	if a.Is4() {
		bits = networkBits4
	}
	n, _ := a.Prefix(bits) // never fails: the address is valid and longer than bits
	return n
}

// shouldRaise reports whether to raise a risk signal. A flagged session is not flagged again until its activity is due to be recorded;
// otherwise a session that is used from two places would cause a write on every validation.
func (s *service) shouldRaise(i *sessions.Info, act sessions.RiskAction, now fsm.Time) bool {
	again := i.Flagged && act == sessions.Flag
	return act != 0 && !(again && (i.Idle == 0 || now < i.Seen+fsm.Time(allowedLag(i.Idle))))
}

// raiseSignal records a risk signal. It returns the reason for rejecting the token, or "" if the action leaves it valid.
func (s *service) raiseSignal(i *sessions.Info, sign sessions.RiskSignal, act sessions.RiskAction, profile *pb.SessionProfile, p *presentation) string {
	req := sessions.MarkRequest{Session: i.Session, Signal: sign, Action: act}

	// A flagged session adopts the new address or device, so that the next request does not raise the signal again. With a
	// step-up, it adopts them only when the step-up is completed.
	switch {
	case act != sessions.Flag:
	case sign == sessions.DeviceChanged:
		req.Profile = s.updatedProfile(i.Session, profile, p) // with the address, because the flag suppresses a further signal
	default:
		req.Profile = s.updatedProfile(i.Session, profile, &presentation{ip: p.ip})
	}

	s.activity.mark(req)
	switch act {
	case sessions.RequireStepUp:
		return verdictReasons[sessions.StepUp]
	case sessions.EndSession:
		return verdictReasons[sessions.Ended]
	}
	return ""
}

// updatedProfile returns the encrypted profile updated with p's address and device, where set. The profile keeps the login's original
// values for searches. It returns nil if the profile cannot be stored.
func (s *service) updatedProfile(k sessions.Key, profile *pb.SessionProfile, p *presentation) []byte {
	next := proto.CloneOf(profile)
	if own := ownAddress(next, p.ip); own != nil {
		*own = p.ip.String()
	}
	if next.Ip != profile.Ip && next.LoginIp == "" {
		next.LoginIp = profile.Ip
	}

	if p.hash != 0 && p.hash != profile.DeviceHash {
		next.Device = p.device
		next.DeviceHash = p.hash
		if len(next.LoginDevice) == 0 {
			next.LoginDevice = profile.Device
		}
	}

	for _, loginDevice := range [...][]byte{next.LoginDevice, nil} { // two large devices do not fit
		next.LoginDevice = loginDevice
		if ciphertext, err := s.encrypt(next, k.User, profilePart); err == nil && len(ciphertext) <= sessions.MaxProfile {
			return ciphertext
		}
	}
	return nil
}
