package activity

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// ClockSkewTolerance is how far before an erasure, in milliseconds, a device time is still considered plausible.
const ClockSkewTolerance = 30 * 24 * 3600 * 1000

// ErasureEffect is the effect of a tombstone on an event.
type ErasureEffect int

// An event is kept unchanged, anonymized, or erased.
const (
	Kept ErasureEffect = iota
	Anonymized
	Erased
)

// ErasureEffectOf returns the effect of tombstone m, which may be nil, on an event with the given times.
func ErasureEffectOf(m *state.Marker, time, deviceTime, received int64) ErasureEffect {
	covers := func(until int64) bool {
		// A batch that is retried with its old sentAt gets a later corrected time but keeps its device time, so check both.
		return until != 0 && (time <= until || (deviceTime <= until && deviceTime > until-ClockSkewTolerance))
	}

	switch {
	case covers(m.GetEraseUntil()):
		return Erased
	case !covers(m.GetAnonymizeUntil()):
		return Kept
	case received > m.AnonymizeUntil: // arrived after the erasure; anonymizing it would reveal the alias to its sender
		return Erased
	}
	return Anonymized
}

// firstLinkLevel is the feature level from which a link never moves to another user.
const firstLinkLevel = 15

// applyLink assigns an anonymous id to the user whose login arrives first, because the sender of a login chooses its time. Below
// firstLinkLevel, the login with the earliest time wins.
func applyLink(tx *fsm.Tx, partition string, p *state.Partition, l *state.Link) error {
	old, err := links.GetNoCopy(tx, partition+string(l.AnonymousHash))
	if err != nil {
		return err
	}
	if old != nil && old.UserId != l.UserId && tx.Level() >= firstLinkLevel {
		return nil
	}
	if old != nil && cmp.Or(cmp.Compare(l.Time, old.Time), cmp.Compare(l.UserId, old.UserId)) >= 0 {
		return nil
	}

	userTombstone, err := tombstoneRows.GetNoCopy(tx, partition+string(l.UserHash))
	if err != nil {
		return err
	}

	if ErasureEffectOf(userTombstone, l.Time, l.DeviceTime, 0) != Kept { // the user was erased before this link arrived
		if old != nil && old.UserId != l.UserId { // a client with only a write key must not erase another user's device
			return nil
		}

		changed, err := extendTombstone(tx, partition, l.AnonymousHash, userTombstone)
		if changed {
			p.Marked++
		}
		return err
	}

	if old != nil {
		devices.Delete(tx, partition+string(old.UserHash)+string(old.AnonymousHash))
	}

	addStoredBytes(p, linkBytes(l)-linkBytes(old))
	links.PutNoCopy(tx, partition+string(l.AnonymousHash), l)
	devices.PutNoCopy(tx, partition+string(l.UserHash)+string(l.AnonymousHash), &state.Empty{})
	return nil
}

// extendTombstone widens the tombstone of hash so that it covers everything that source covers.
func extendTombstone(tx *fsm.Tx, partition string, hash []byte, source *state.Marker) (changed bool, _ error) {
	old, err := tombstoneRows.GetNoCopy(tx, partition+string(hash))
	if err != nil || (old.GetEraseUntil() >= source.EraseUntil && old.GetAnonymizeUntil() >= source.AnonymizeUntil) {
		return false, err
	}

	tombstoneRows.PutNoCopy(tx, partition+string(hash), &state.Marker{
		Hash: hash, Alias: cmp.Or(source.Alias, old.GetAlias()),
		EraseUntil: max(old.GetEraseUntil(), source.EraseUntil), AnonymizeUntil: max(old.GetAnonymizeUntil(), source.AnonymizeUntil),
	})
	return true, nil
}

// devicesPerForget is the maximum number of devices that one OpForget processes. A user with more devices needs several commands.
const devicesPerForget = 256

// forget implements user erasure (GDPR). It writes a tombstone for an id, and replaces the link of each of that user's devices
// with a tombstone. A device's events are all in the same partition as its link.
func forget(tx *fsm.Tx, req *state.Forget) (*state.Forgotten, error) {
	p, err := partitionForUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	partition := string(req.Partition)
	if !req.Continues {
		if err := writeTombstones(tx, p, req); err != nil {
			return nil, err
		}
	}

	userTombstone, err := tombstoneRows.GetNoCopy(tx, partition+string(req.Hash))
	if err != nil || userTombstone == nil {
		return nil, cmp.Or(err, error(fsm.Errorf(fsm.Conflict, "the deletion was lost in a restore: repeat it")))
	}

	owned, err := devices.FirstKeys(tx, partition+string(req.Hash), devicesPerForget)
	if err != nil {
		return nil, err
	}

	for _, device := range owned {
		if err := deleteLink(tx, partition, p, device); err != nil {
			return nil, err
		}
		if inject.On(inject.KeepAnonymousEvents) {
			continue
		}
		if _, err := extendTombstone(tx, partition, []byte(device), userTombstone); err != nil {
			return nil, err
		}
	}

	p.Marked++
	partitions.PutNoCopy(tx, partition, p)
	wakeLeader(tx, req.Partition)
	return &state.Forgotten{Alias: userTombstone.Alias, More: len(owned) == devicesPerForget, Partition: p}, nil
}

// writeTombstones writes the tombstone for req.Hash. If req.AnonymousHash is set, it also replaces that id's link with a tombstone.
func writeTombstones(tx *fsm.Tx, p *state.Partition, req *state.Forget) error {
	partition := string(req.Partition)
	old, err := tombstoneRows.GetNoCopy(tx, partition+string(req.Hash))
	if err != nil {
		return err
	}

	// A node or device whose clock is ahead may have stored events that are later than shard time.
	until := max(int64(tx.Now()), p.Latest)
	wanted := &state.Marker{EraseUntil: until}
	if req.Alias != "" {
		wanted = &state.Marker{AnonymizeUntil: until, Alias: cmp.Or(old.GetAlias(), req.Alias)}
	}

	if _, err := extendTombstone(tx, partition, req.Hash, wanted); err != nil || len(req.AnonymousHash) == 0 {
		return err
	}
	if err := deleteLink(tx, partition, p, string(req.AnonymousHash)); err != nil {
		return err
	}

	_, err = extendTombstone(tx, partition, req.AnonymousHash, wanted)
	return err
}
