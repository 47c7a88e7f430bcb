package sessions

import (
	"net/netip"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
)

// suspicion checks from where and on which device a token was used. It returns the reason why the token is not valid
// there, or "". It also records suspicious signs.
func (s *service) suspicion(i *sessions.Info, profile *pb.SessionProfile, p *presentation, now fsm.Time) (string, error) {
	policy := s.policies.of(i.Kind)
	sameDevice := p.hash == 0 || profile.DeviceHash == 0 || p.hash == profile.DeviceHash

	switch {
	case !boundIPAllows(profile, p.ip):
		return reasonIP, nil
	case !boundDeviceAllows(profile, p.hash):
		return reasonDevice, nil
	}

	// Requests that a binding refuses never get here. So a thief who tries a stolen token does not make the user's
	// session suspicious.
	var inTurns, moved bool
	if own := ownAddress(profile, p.ip); own != nil && *own == "" {
		if sameDevice {
			s.learn(i, profile, p.ip)
		}
	} else if own != nil {
		from, err := parseIP(*own)
		if err != nil {
			return "", err
		}

		before := network(from)
		there := network(p.ip)
		inTurns = policy.onTwoNetworks != 0 && s.uses.places.seen(i.Session, before, there, now)
		moved = before != there && s.acts(i, policy.onNetwork, now)
	}

	switch {
	case !sameDevice && s.acts(i, policy.onDevice, now) && !(moved && policy.onNetwork > policy.onDevice):
		return s.suspect(i, sessions.DeviceChanged, policy.onDevice, profile, p), nil
	// This does not use acts: the session may already have a flag because of the network change, but TwoNetworks is a
	// stronger sign.
	case inTurns && !(moved && policy.onNetwork > policy.onTwoNetworks) && s.uses.places.tell(i.Session, i.Flagged && policy.onTwoNetworks == sessions.Flag, now):
		return s.suspect(i, sessions.TwoNetworks, policy.onTwoNetworks, profile, p), nil
	case moved:
		return s.suspect(i, sessions.NetworkChanged, policy.onNetwork, profile, p), nil
	}

	return "", nil
}

// Reasons why a binding refuses a token.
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

// learn stores the first address of the other family from which a session is used.
func (s *service) learn(i *sessions.Info, profile *pb.SessionProfile, ip netip.Addr) {
	next := proto.Clone(profile).(*pb.SessionProfile)
	next.OtherIp = ip.String()
	if sealed, err := s.seal(next, i.Session.User, profilePart); err == nil && len(sealed) <= sessions.MaxProfile {
		s.uses.amend(sessions.AmendRequest{Session: i.Session, Profile: sealed})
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

// acts reports whether to record a sign. A flagged session is not flagged again until its next use must be stored.
// Otherwise, a session that is used in two places would cause a write for each validation.
func (s *service) acts(i *sessions.Info, act sessions.Act, now fsm.Time) bool {
	again := i.Flagged && act == sessions.Flag
	return act != 0 && !(again && (i.Idle == 0 || now < i.Seen+fsm.Time(useDue(i.Idle))))
}

// suspect records a sign. It returns the reason why the token is not valid any more, or "".
func (s *service) suspect(i *sessions.Info, sign sessions.Sign, act sessions.Act, profile *pb.SessionProfile, p *presentation) string {
	q := sessions.MarkRequest{Session: i.Session, Sign: sign, Act: act}

	// After a flag, the next request from there is not suspicious again. A step-up must first be done from there.
	switch {
	case act != sessions.Flag:
	case sign == sessions.DeviceChanged:
		q.Profile = s.moved(i.Session, profile, p) // with the address, because the flag hides a further sign
	default:
		q.Profile = s.moved(i.Session, profile, &presentation{ip: p.ip})
	}

	s.uses.mark(q)
	switch act {
	case sessions.AskAgain:
		return verdictReasons[sessions.StepUp]
	case sessions.EndSession:
		return verdictReasons[sessions.Ended]
	}
	return ""
}

// moved returns the sealed profile of a session that has moved to what p has of an address and a device. The profile keeps
// the login's values, for searches. The result is nil if it cannot be stored.
func (s *service) moved(k sessions.Key, profile *pb.SessionProfile, p *presentation) []byte {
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
		if sealed, err := s.seal(next, k.User, profilePart); err == nil && len(sealed) <= sessions.MaxProfile {
			return sealed
		}
	}
	return nil
}
