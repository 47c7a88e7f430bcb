package activity

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// ClockSlack is how far, in milliseconds, the time of a device is still taken for plausible.
const ClockSlack = 30 * 24 * 3600 * 1000

// Fate is what a marker does to an event.
type Fate int

// The fates.
const (
	Kept Fate = iota
	Anonymized
	Erased
)

// FateOf returns the fate of an event under a marker, which may be nil.
func FateOf(m *state.Marker, time, deviceTime, received int64) Fate {
	covers := func(until int64) bool {
		// A batch that is repeated with its old sentAt gets a later corrected time, but keeps the time of its device.
		return until != 0 && (time <= until || (deviceTime <= until && deviceTime > until-ClockSlack))
	}

	switch {
	case covers(m.GetEraseUntil()):
		return Erased
	case !covers(m.GetAnonymizeUntil()):
		return Kept
	case received > m.AnonymizeUntil: // or anyone with the write key could send an old event, and see which alias it gets
		return Erased
	}
	return Anonymized
}

// link gives an anonymous id to the user of its earliest login. The order of arrival does not matter.
func link(tx *fsm.Tx, partition string, p *state.Partition, l *state.Link) error {
	old, err := links.Borrow(tx, partition+string(l.AnonymousHash))
	if err != nil {
		return err
	}
	if old != nil && cmp.Or(cmp.Compare(l.Time, old.Time), cmp.Compare(l.UserId, old.UserId)) >= 0 {
		return nil
	}

	user, err := markers.Borrow(tx, partition+string(l.UserHash))
	if err != nil {
		return err
	}

	if FateOf(user, l.Time, l.DeviceTime, 0) != Kept { // the deletion did not know of this device
		if old != nil && old.UserId != l.UserId { // a write key must not erase what belongs to another user
			return nil
		}

		changed, err := extend(tx, partition, l.AnonymousHash, user)
		if changed {
			p.Marked++
		}
		return err
	}

	if old != nil {
		devices.Delete(tx, partition+string(old.UserHash)+string(old.AnonymousHash))
	}

	countBytes(p, linkBytes(l)-linkBytes(old))
	links.Keep(tx, partition+string(l.AnonymousHash), l)
	devices.Keep(tx, partition+string(l.UserHash)+string(l.AnonymousHash), &state.Empty{})
	return nil
}

// extend makes the marker of a hash cover at least what another marker covers.
func extend(tx *fsm.Tx, partition string, hash []byte, by *state.Marker) (changed bool, _ error) {
	old, err := markers.Borrow(tx, partition+string(hash))
	if err != nil || (old.GetEraseUntil() >= by.EraseUntil && old.GetAnonymizeUntil() >= by.AnonymizeUntil) {
		return false, err
	}

	markers.Keep(tx, partition+string(hash), &state.Marker{
		Hash: hash, Alias: cmp.Or(by.Alias, old.GetAlias()),
		EraseUntil: max(old.GetEraseUntil(), by.EraseUntil), AnonymizeUntil: max(old.GetAnonymizeUntil(), by.AnonymizeUntil),
	})
	return true, nil
}

// devicesPerForget keeps the command short for a user with very many devices.
const devicesPerForget = 256

// forget marks an id, and replaces the links of its devices by markers. All events of a device are in the partition of its link.
func forget(tx *fsm.Tx, q *state.Forget) (*state.Forgotten, error) {
	p, err := openToChange(tx, q.Partition)
	if err != nil {
		return nil, err
	}

	partition := string(q.Partition)
	if !q.Continues {
		if err := mark(tx, p, q); err != nil {
			return nil, err
		}
	}

	user, err := markers.Borrow(tx, partition+string(q.Hash))
	if err != nil || user == nil {
		return nil, cmp.Or(err, error(fsm.Errorf(fsm.Conflict, "the deletion was lost in a restore: repeat it")))
	}

	owned, err := firstKeys(tx, devices, partition+string(q.Hash), devicesPerForget)
	if err != nil {
		return nil, err
	}

	for _, device := range owned {
		if err := deleteLink(tx, partition, p, device); err != nil {
			return nil, err
		}
		if inject.On(inject.KeepDevices) {
			continue
		}
		if _, err := extend(tx, partition, []byte(device), user); err != nil {
			return nil, err
		}
	}

	p.Marked++
	partitions.Keep(tx, partition, p)
	wakeLeader(tx, q.Partition)
	return &state.Forgotten{Alias: user.Alias, More: len(owned) == devicesPerForget, Partition: p}, nil
}

func mark(tx *fsm.Tx, p *state.Partition, q *state.Forget) error {
	partition := string(q.Partition)
	old, err := markers.Borrow(tx, partition+string(q.Hash))
	if err != nil {
		return err
	}

	// A node or a device whose clock is ahead may have stored later events than the shard's time.
	until := max(int64(tx.Now()), p.Latest)
	wanted := &state.Marker{EraseUntil: until}
	if q.Alias != "" {
		wanted = &state.Marker{AnonymizeUntil: until, Alias: cmp.Or(old.GetAlias(), q.Alias)}
	}

	if _, err := extend(tx, partition, q.Hash, wanted); err != nil || len(q.AnonymousHash) == 0 {
		return err
	}
	if err := deleteLink(tx, partition, p, string(q.AnonymousHash)); err != nil {
		return err
	}

	_, err = extend(tx, partition, q.AnonymousHash, wanted)
	return err
}
