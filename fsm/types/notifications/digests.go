package notifications

import (
	"fmt"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// A digest combines a user's notifications within a time window into one message. Its members remain separate notifications, which
// are due at the same time and are started by one command. Each member keeps its own expiry, cancellation and outcome.

// The limits of a digest: the number of members, and the total size of their variables.
const maxDigestItems, maxDigestBytes = 100, 128 << 10

// joinDigest adds n, which would otherwise be sent at due, to a digest. It returns the time at which the digest closes.
func joinDigest(tx *fsm.Tx, n *state.Notification, due int64) (closesAt int64, _ error) {
	user := userKey(n.User)
	openKey := user + digestGroup(n)
	open, err := openDigests.Get(tx, openKey)
	if err != nil {
		return 0, err
	}
	if open == nil || due >= open.ClosesAt {
		if open, err = startWindow(tx, n, openKey, open, due+n.Plan.Digest); err != nil {
			return 0, err
		}
	}

	digest, err := digests.Get(tx, user+string(open.Id))
	if err != nil {
		return 0, err
	}

	// If the digest is full, start another one that closes at the same time.
	size := uint32(len(n.Plan.Variables))
	if digest == nil || len(digest.Members) == maxDigestItems || open.Bytes+size > maxDigestBytes {
		digest = &state.Digest{}
		open.Id = n.Id
		open.Bytes = 0
	}

	n.Digest = open.Id
	digest.Members = append(digest.Members, n.Id)
	digest.KeepUntil = max(digest.KeepUntil, n.KeepUntil)
	open.Bytes += size
	digests.Put(tx, user+string(open.Id), digest)
	openDigests.Put(tx, openKey, open)
	return open.ClosesAt, nil
}

// startWindow returns the row for a new digest window of n's group. previous is the row of the last window, or nil.
//
// If the previous digest has not been sent yet, the new window continues it. Members are only sent together once they are all due, so
// this delays nothing, and the windows that close during quiet hours become one message.
func startWindow(tx *fsm.Tx, n *state.Notification, openKey string, previous *state.OpenDigest, closesAt int64) (*state.OpenDigest, error) {
	next := &state.OpenDigest{ClosesAt: closesAt}
	if tx.Level() < DigestKeyLevel {
		return next, nil
	}

	next.KeepUntil = closesAt + Day // quiet hours end within a day
	if previous == nil {
		return next, nil
	}

	// Replace the row's entry in the expiry index too, so that an erasure can find the entry from the row.
	cancelExpiry(tx, openDigests.Prefix, openKey, openDigestExpiry(previous))
	openDigests.Delete(tx, openKey)

	unsent, err := hasOpenMember(tx, userKey(n.User), previous.Id)
	if unsent {
		next.Id = previous.Id
		next.Bytes = previous.Bytes
	}
	return next, err
}

func openDigestExpiry(open *state.OpenDigest) int64 {
	return max(open.GetClosesAt(), open.GetKeepUntil())
}

// hasOpenMember reports whether any member of a digest has a delivery without an outcome. user is a userKey.
func hasOpenMember(r message.Reader, user string, digestID []byte) (bool, error) {
	digest, err := digests.GetNoCopy(r, user+string(digestID))
	if err != nil {
		return false, err
	}

	for _, id := range slices.Backward(digest.GetMembers()) {
		member, err := notifications.GetNoCopy(r, user+string(id))
		if err != nil {
			return false, err
		}
		if slices.ContainsFunc(member.GetDeliveries(), isOpen) {
			return true, nil
		}
	}
	return false, nil
}

// canShareMessage reports whether the deliveries of two digest members may be sent as one message. A message that may have arrived
// takes no new members: its id would change, so receivers could not deduplicate it, and the devices that it has already reached would
// miss the new members.
func canShareMessage(a, b *state.Delivery) bool {
	isFresh := func(d *state.Delivery) bool { return !mayHaveArrived(d) && len(d.Done) == 0 }
	return a.Attempt == b.Attempt || (isFresh(a) && isFresh(b))
}

// alignFallbacks gives the members of a digest the same fallback time on each channel, so that they stay one message. Each member
// derives that time from its own expiry, and the earliest one suits them all.
func (m members) alignFallbacks() error {
	if len(m.list) < 2 || m.tx.Level() < DigestKeyLevel {
		return nil
	}

	earliest := make(map[string]int64) // by channel
	for _, n := range m.list {
		for _, d := range n.Deliveries {
			if due, ok := earliest[d.Channel]; d.State == state.State_WAITING && (!ok || d.Due < due) {
				earliest[d.Channel] = d.Due
			}
		}
	}

	isLate := func(d *state.Delivery) bool {
		// A delivery also waits for a retry, without having had an attempt, if it came due while another channel was in flight.
		isFallback := d.Reason == ReasonEarlierChannel || (d.Reason == ReasonRetry && d.Attempts == 0)
		return d.State == state.State_WAITING && isFallback && d.Due > earliest[d.Channel]
	}
	for _, n := range m.list {
		if !slices.ContainsFunc(n.Deliveries, isLate) {
			continue
		}

		err := updateNotification(m.tx, n, func() error {
			for _, d := range n.Deliveries {
				if isLate(d) {
					d.Due = earliest[d.Channel]
				}
			}
			return nil
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// digestGroup returns a hash that is equal for notifications that can share a digest.
func digestGroup(n *state.Notification) string {
	text := fmt.Sprintf("%s\x00%s\x00%d", n.Plan.Template, n.Plan.Version, n.Plan.Priority)
	for _, d := range n.Deliveries {
		text += "\x00" + d.Channel
	}
	if len(n.Plan.DigestKey) > 0 {
		text += "\x01" + string(n.Plan.DigestKey)
	}

	hash := xxh3.HashString128(text).Bytes()
	return string(hash[:])
}

// digestMembers returns n, and each other member of its digest whose delivery on channel satisfies matches, in arrival order.
func digestMembers(r message.Reader, n *state.Notification, channel string, matches func(*state.Delivery) bool) ([]*state.Notification, error) {
	if len(n.Digest) == 0 {
		return []*state.Notification{n}, nil
	}

	user := userKey(n.User)
	digest, err := digests.GetNoCopy(r, user+string(n.Digest))
	if err != nil {
		return nil, err
	}

	var members []*state.Notification
	for _, id := range digest.GetMembers() {
		if slices.Equal(id, n.Id) {
			members = append(members, n)
			continue
		}

		member, err := notifications.GetNoCopy(r, user+string(id))
		if err != nil {
			return nil, err
		}

		if d := DeliveryOf(member, channel); d != nil && matches(d) {
			members = append(members, member)
		}
	}

	if !slices.Contains(members, n) { // an erasure of the user has already deleted the digest
		members = append(members, n)
	}
	return members, nil
}
