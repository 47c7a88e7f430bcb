package notifications

import (
	"cmp"
	"slices"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// userOf returns the stored row of a user, or an empty one with revision 0. A caller that modifies the row must call storeUser.
func userOf(r message.Reader, id string) (*state.User, error) {
	u, err := users.GetNoCopy(r, userKey(id))
	if u == nil {
		u = &state.User{Id: id}
	}
	return u, err
}

// storeUser writes a user's row with a new revision.
func storeUser(tx *fsm.Tx, u *state.User) {
	// Derive the revision from the Raft log position, which never repeats, even after an erasure. After a restore, the stored
	// revision may be ahead of the log, so use the larger of the two.
	u.Revision = max(u.Revision+1, tx.Index()*fsm.MaxOps+uint64(tx.Op()))
	users.PutNoCopy(tx, userKey(u.Id), u)
}

func readUser(v *fsm.View, req *state.UserRef) (*state.User, error) { return userOf(v, req.User) }

func putProfile(tx *fsm.Tx, req *state.PutProfile) (*state.User, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	setProfile(tx, u, req.Profile)
	storeUser(tx, u)
	return u, nil
}

// setProfile replaces the profile. A channel stays suppressed as long as its address is the same.
func setProfile(tx *fsm.Tx, u *state.User, p *state.Contact) {
	u.Suppressed = slices.DeleteFunc(u.Suppressed, func(channel string) bool {
		if tx.Level() < fsm.SuppressionLevel {
			return AddressOf(u.Profile, channel) != AddressOf(p, channel)
		}
		return lowerASCII(AddressOf(u.Profile, channel)) != lowerASCII(AddressOf(p, channel))
	})
	u.Profile = p
}

// lowerASCII is like strings.ToLower, but does not depend on the Unicode tables, which differ between builds.
func lowerASCII(s string) string {
	lower := []byte(s)
	for i, c := range lower {
		if 'A' <= c && c <= 'Z' {
			lower[i] += 'a' - 'A'
		}
	}
	return string(lower)
}

// AddressOf returns the address in a profile for a channel, or "". p may be nil.
func AddressOf(p *state.Contact, channel string) string {
	switch channel {
	case pb.Email:
		return p.GetEmail()
	case pb.SMS:
		return p.GetPhone()
	case pb.Voice:
		return cmp.Or(p.GetVoicePhone(), p.GetPhone())
	}
	return ""
}

// removeGoneAddress removes an address that a provider has reported as nonexistent, if the user still has it. It returns the removed devices.
// Only commands from below fsm.SuppressionLevel lead here.
func removeGoneAddress(tx *fsm.Tx, user, channel string, gone *state.Gone) (*state.Dropped, error) {
	u, err := userOf(tx, user)
	if err != nil {
		return nil, err
	}

	if channel == pb.Push {
		return &state.Dropped{Devices: removeDevices(tx, u, func(d *state.Device) bool {
			return d.Address == gone.Address && (gone.Since == 0 || d.RegisteredAt < gone.Since)
		})}, nil
	}

	if gone.Address != "" && gone.Address == AddressOf(u.Profile, channel) {
		profile := proto.CloneOf(u.Profile)
		switch {
		case channel == pb.Email:
			profile.Email = ""
		case channel == pb.SMS: // a number that cannot receive SMS may still receive calls
			profile.Phone, profile.VoicePhone = "", AddressOf(profile, pb.Voice)
		case profile.Phone == gone.Address:
			profile.Phone = ""
			profile.VoicePhone = ""
		default:
			profile.VoicePhone = ""
		}

		setProfile(tx, u, profile)
		storeUser(tx, u)
	}

	return &state.Dropped{}, nil
}

// suppressInProfile disables a channel for a user, if the profile still has the given address. It serves clusters below
// fsm.SuppressionLevel, which have no suppression list.
func suppressInProfile(tx *fsm.Tx, user, channel, address string) error {
	u, err := userOf(tx, user)
	if err != nil || address == "" || address != AddressOf(u.Profile, channel) || slices.Contains(u.Suppressed, channel) {
		return err
	}

	u.Suppressed = append(u.Suppressed, channel)
	storeUser(tx, u)
	return nil
}

// liftInProfile undoes suppressInProfile.
func liftInProfile(tx *fsm.Tx, req *state.LiftInProfile) (*state.Lifted, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	before := len(u.Suppressed)
	u.Suppressed = slices.DeleteFunc(u.Suppressed, func(channel string) bool { return matchesFilter(req.Channel, channel) })
	if len(u.Suppressed) < before {
		storeUser(tx, u)
	}
	return &state.Lifted{Count: uint32(before - len(u.Suppressed))}, nil
}

// RecipientHash returns a 48-bit hash of a user id. Together with the user's hash slot, it identifies the user in a Message-ID.
func RecipientHash(user string) uint64 { return xxh3.HashStringSeed(user, 1) >> 16 }

// findRecipient scans the keys of one hash slot for the user with a given RecipientHash.
func findRecipient(v *fsm.View, req *state.FindRecipient) (*state.UserRef, error) {
	found := &state.UserRef{}
	prefix := append([]byte{users.Prefix}, slotKey(uint16(req.Slot))...)
	err := message.EachRaw(v, prefix, kv.PrefixEnd(prefix), func(key, _ []byte) (bool, error) {
		if id := string(key[len(prefix) : len(key)-1]); RecipientHash(id) == req.Hash {
			found.User = id
		}
		return found.User == "", nil
	})
	return found, err
}

// findUsers scans up to req.Limit users after the cursor, and returns those in the audience.
func findUsers(v *fsm.View, req *state.FindUsers) (*state.FoundUsers, error) {
	found := &state.FoundUsers{}
	// A user's key ends with a NUL, so \x01 starts the scan just after the cursor's user.
	after := slotKey(uint16(req.Cursor.GetSlot())) + req.Cursor.GetUser() + "\x01"

	var seen uint32
	err := users.Each(v, after, func(_ string, u *state.User) bool {
		if inAudience(u, req.Audience) {
			found.Users = append(found.Users, u.Id)
		}
		if seen++; seen == req.Limit {
			found.Next = &state.Cursor{Slot: uint32(routing.Slot(u.Id)), User: u.Id}
		}
		return found.Next == nil
	})
	return found, err
}

func inAudience(u *state.User, a *state.Audience) bool {
	for _, c := range a.GetCriteria() {
		value, has := AttributeOf(u, c.Attribute)
		if !has || !slices.Contains(c.Values, value) {
			return false
		}
	}
	return IsKnown(u) && pattern.Allows(a.GetOwners(), u.Id)
}

// IsKnown reports whether a user row contains anything besides opt-outs. This keeps an old unsubscribe link from resurrecting an
// erased user.
func IsKnown(u *state.User) bool {
	isNotOptOut := func(p *pb.Preference) bool { return p.GetEnabled() || p.Settings != nil }
	return u.Profile != nil || slices.ContainsFunc(u.Preferences, isNotOptOut)
}

// AttributeOf returns an attribute of a user.
func AttributeOf(u *state.User, name string) (value string, ok bool) {
	for _, a := range u.GetProfile().GetAttributes() {
		if a.Name == name {
			return a.Value, true
		}
	}
	return "", false
}

// maxErasedPerTable is the maximum number of rows per table that one erase command deletes.
const maxErasedPerTable = 500

// erase deletes a batch of a user's rows. Unfinished deliveries are counted as skipped, or as unknown if they are in flight.
func erase(tx *fsm.Tx, req *state.UserRef) (*state.Dropped, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	if err := markErased(tx, req.User); err != nil {
		return nil, err
	}

	result := &state.Dropped{Devices: u.Devices}
	key := userKey(req.User)
	ids, err := keysOf(tx, notifications.Prefix, key, "", maxErasedPerTable)
	if err != nil {
		return nil, err
	}

	for _, id := range ids {
		if err := eraseNotification(tx, key+id); err != nil {
			return nil, err
		}
	}

	if result.More = len(ids) == maxErasedPerTable; result.More {
		// Keep the user row until the last batch. Otherwise the remaining notifications would be sent without the user's
		// preferences.
		return &state.Dropped{More: true}, nil
	}

	for _, table := range []byte{users.Prefix, histories.Prefix, inboxes.Prefix, items.Prefix, digests.Prefix, openDigests.Prefix} {
		rest, err := keysOf(tx, table, key, "", maxErasedPerTable)
		if err != nil {
			return nil, err
		}

		for _, k := range rest {
			if err := cancelExpiries(tx, table, key+k); err != nil {
				return nil, err
			}
			tx.DeleteRow([]byte(string([]byte{table}) + key + k))
		}
		result.More = result.More || len(rest) == maxErasedPerTable
	}

	wakeStreams(tx, req.User)
	return result, nil
}

// erasureTTL is how long an erased user's tombstone is kept, in milliseconds. It is far longer than a fan-out can be in flight.
const erasureTTL = Day

// markErased stores the tombstone that makes fanOut skip a user. Every call changes KeepUntil, from which the erasure's id is derived.
func markErased(tx *fsm.Tx, user string) error {
	if tx.Level() < UnlistLevel {
		return nil
	}

	old, err := erasures.GetNoCopy(tx, erasureKey(user))
	if err != nil {
		return err
	}

	erasures.Put(tx, erasureKey(user), &state.Marker{KeepUntil: max(old.GetKeepUntil()+1, int64(tx.Now())+erasureTTL)})
	return nil
}

// eraseNotification deletes a notification. A single-user job is kept with its user id cleared, so that a retried send is still
// deduplicated.
func eraseNotification(tx *fsm.Tx, key string) error {
	n, err := notifications.GetNoCopy(tx, key)
	if err != nil {
		return err
	}

	if n.Single {
		j, err := endedJobs.GetNoCopy(tx, string(JobOf(n.Id)))
		if err != nil {
			return err
		}

		if j != nil {
			j.User = ""
			endedJobs.PutNoCopy(tx, string(j.Id), j)
		}
	}

	// A digest's sweep is scheduled by its first member. Move it to a time that cancelExpiries can tell from the digest alone.
	digest, err := digests.GetNoCopy(tx, key)
	if err != nil {
		return err
	}
	if digest != nil && tx.Level() >= fsm.IdempotencyLevel {
		cancelExpiry(tx, digests.Prefix, key, n.KeepUntil)
		expireAt(tx, digests.Prefix, key, digest.KeepUntil)
	}

	cancelExpiry(tx, notifications.Prefix, key, n.KeepUntil)
	return dropNotification(tx, n, ReasonErased)
}
