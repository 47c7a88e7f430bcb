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
		open = &state.OpenDigest{ClosesAt: due + n.Plan.Digest}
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

// digestGroup returns a hash that is equal for notifications that can share a digest.
func digestGroup(n *state.Notification) string {
	text := fmt.Sprintf("%s\x00%s\x00%d", n.Plan.Template, n.Plan.Version, n.Plan.Priority)
	for _, d := range n.Deliveries {
		text += "\x00" + d.Channel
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
