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
func (s *service) assessRisk(info *sessions.Info, profile *pb.SessionProfile, p *presentation, now fsm.Time) (string, error) {
	policy := s.policies.of(info.Kind)
	sameDevice := p.hash == 0 || profile.DeviceHash == 0 || p.hash == profile.DeviceHash

	switch {
	case !boundIPAllows(profile, p.ip):
		return reasonIP, nil
	case !boundDeviceAllows(profile, p.hash):
		return reasonDevice, nil
	}

	// Requests that violate a binding were rejected above, so an attacker who tries a stolen token cannot get the user's session
	// flagged.
	var alternating, networkChanged bool
	if storedAddr := storedAddress(profile, p.ip); storedAddr != nil && *storedAddr == "" {
		if sameDevice {
			s.storeOtherIP(info, profile, p.ip)
		}
	} else if storedAddr != nil {
		from, err := parseIP(*storedAddr)
		if err != nil {
			return "", err
		}

		storedNet := network(from)
		requestNet := network(p.ip)
		alternating = policy.onTwoNetworks != 0 && s.activity.travel.observe(info.Session, storedNet, requestNet, now)
		networkChanged = storedNet != requestNet && s.shouldRaise(info, policy.onNetwork, now)
	}

	// Raise at most one signal. A network change takes precedence only if its action is stronger.
	switch {
	case !sameDevice && s.shouldRaise(info, policy.onDevice, now) && !(networkChanged && policy.onNetwork > policy.onDevice):
		return s.raiseSignal(info, sessions.DeviceChanged, policy.onDevice, profile, p), nil
	// This case bypasses shouldRaise: the network change may already have flagged the session, but TwoNetworks is a stronger
	// signal.
	case alternating && !(networkChanged && policy.onNetwork > policy.onTwoNetworks) && s.activity.travel.shouldReport(info.Session, info.Flagged && policy.onTwoNetworks == sessions.Flag, now):
		return s.raiseSignal(info, sessions.TwoNetworks, policy.onTwoNetworks, profile, p), nil
	case networkChanged:
		return s.raiseSignal(info, sessions.NetworkChanged, policy.onNetwork, profile, p), nil
	}

	return "", nil
}

// Reasons why a binding rejects a token.
const reasonIP, reasonDevice = "ip_mismatch", "device_mismatch"

// boundIPAllows reports whether the session's IP binding allows ip. The zero Addr stands for an unknown address.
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

// boundDeviceAllows reports whether the session's device binding allows a device. Hash 0 stands for an unknown device.
func boundDeviceAllows(profile *pb.SessionProfile, hash uint64) bool {
	return !profile.DeviceBinding || (hash != 0 && hash == profile.DeviceHash)
}

// storedAddress returns a pointer to the profile field that holds the session's address in ip's address family. Each family has its own
// field, because many users switch between IPv4 and IPv6. It returns nil if the session or the request has no address.
func storedAddress(profile *pb.SessionProfile, ip netip.Addr) *string {
	if profile.Ip == "" || !ip.IsValid() {
		return nil
	}
	if first, err := parseIP(profile.Ip); err == nil && first.Is4() != ip.Is4() {
		return &profile.OtherIp
	}
	return &profile.Ip
}

// storeOtherIP stores ip as the session's first address in its second address family: IPv6 if the login used IPv4, and vice versa.
func (s *service) storeOtherIP(info *sessions.Info, profile *pb.SessionProfile, ip netip.Addr) {
	next := proto.Clone(profile).(*pb.SessionProfile)
	next.OtherIp = ip.String()
	if ciphertext, err := s.encrypt(next, info.Session.User, profilePart); err == nil && len(ciphertext) <= sessions.MaxProfile {
		s.activity.amend(sessions.AmendRequest{Session: info.Session, Profile: ciphertext})
	}
}

// network returns the /24 (IPv4) or /48 (IPv6) prefix of an address, which approximates one household or office.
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
func (s *service) shouldRaise(info *sessions.Info, action sessions.RiskAction, now fsm.Time) bool {
	alreadyFlagged := info.Flagged && action == sessions.Flag
	return action != 0 && !(alreadyFlagged && (info.IdleTimeout == 0 || now < info.LastSeen+fsm.Time(allowedLag(info.IdleTimeout))))
}

// raiseSignal records a risk signal. It returns the reason for rejecting the token, or "" if the action leaves it valid.
func (s *service) raiseSignal(info *sessions.Info, signal sessions.RiskSignal, action sessions.RiskAction, profile *pb.SessionProfile, p *presentation) string {
	req := sessions.MarkRequest{Session: info.Session, Signal: signal, Action: action}

	// A flagged session adopts the new address or device, so that the next request does not raise the signal again. With a
	// step-up, it adopts them only when the step-up is completed.
	switch {
	case action != sessions.Flag:
	case signal == sessions.DeviceChanged:
		req.Profile = s.updatedProfile(info.Session, profile, p) // adopt the address too, because the flag suppresses a network signal
	default:
		req.Profile = s.updatedProfile(info.Session, profile, &presentation{ip: p.ip})
	}

	s.activity.mark(req)
	switch action {
	case sessions.RequireStepUp:
		return verdictReasons[sessions.StepUp]
	case sessions.EndSession:
		return verdictReasons[sessions.Ended]
	}
	return ""
}

// updatedProfile returns the encrypted profile updated with p's address and device, if p has them. The profile keeps the login's original
// values for searches. It returns nil if the profile cannot be stored.
func (s *service) updatedProfile(k sessions.Key, profile *pb.SessionProfile, p *presentation) []byte {
	next := proto.CloneOf(profile)
	if storedAddr := storedAddress(next, p.ip); storedAddr != nil {
		*storedAddr = p.ip.String()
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

	for _, loginDevice := range [...][]byte{next.LoginDevice, nil} { // drop the login device if the profile is too large with it
		next.LoginDevice = loginDevice
		if ciphertext, err := s.encrypt(next, k.User, profilePart); err == nil && len(ciphertext) <= sessions.MaxProfile {
			return ciphertext
		}
	}
	return nil
}
