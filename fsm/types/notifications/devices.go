package notifications

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// An address has one owner, whose row is in another slot than the user's. A registration stages the device, removes it
// from the former owner, claims the address and activates the device. A rival removes the staged device before it claims
// the address, so at most one user has it active, wherever a registration is interrupted.

// MaxDevices is the number of devices of a user. A further one replaces the one that was registered longest ago.
const MaxDevices = 20

func stageDevice(tx *fsm.Tx, q *state.StageDevice) (*state.Staged, error) {
	u, err := userOf(tx, q.User)
	if err != nil {
		return nil, err
	}

	d := q.Device
	d.RegisteredAt = int64(tx.Now())

	result := &state.Staged{}
	for _, old := range removeDevices(tx, u, func(old *state.Device) bool { return old.Id == d.Id || old.Address == d.Address }) {
		if old.Address == d.Address && old.Active {
			d.Claim = old.Claim
			d.Active = true
		} else {
			result.Dropped = append(result.Dropped, old)
		}
	}

	if len(u.Devices) >= MaxDevices {
		result.Dropped = append(result.Dropped, u.Devices[0])
		u.Devices = u.Devices[1:]
	}

	u.Devices = append(u.Devices, d)
	u.Profile = cmp.Or(u.Profile, &state.Contact{}) // the user stays known without the device
	storeUser(tx, u)
	result.Active = d.Active
	return result, nil
}

func activateDevice(tx *fsm.Tx, q *state.DeviceRef) (*state.Empty, error) {
	u, err := userOf(tx, q.User)
	if err != nil {
		return nil, err
	}

	// A device that is missing was replaced by a later registration, so this one is complete as well.
	for _, d := range u.Devices {
		if d.Claim == q.Claim {
			d.Active = true
			storeUser(tx, u)
		}
	}
	return &state.Empty{}, nil
}

func dropDevice(tx *fsm.Tx, q *state.DeviceRef) (*state.Dropped, error) {
	u, err := userOf(tx, q.User)
	if err != nil {
		return nil, err
	}

	dropped := removeDevices(tx, u, func(d *state.Device) bool {
		if q.Claim != 0 {
			return d.Claim == q.Claim
		}
		return d.Id == q.Id
	})
	return &state.Dropped{Devices: dropped}, nil
}

// removeDevices removes and returns the devices that match.
func removeDevices(tx *fsm.Tx, u *state.User, matches func(*state.Device) bool) (removed []*state.Device) {
	for _, d := range u.Devices {
		if matches(d) {
			removed = append(removed, d)
		}
	}

	if len(removed) > 0 {
		u.Devices = slices.DeleteFunc(u.Devices, matches)
		storeUser(tx, u)
	}
	return removed
}

func claim(tx *fsm.Tx, q *state.Claim) (*state.Owner, error) {
	key := userKey(q.Address)
	owner, err := owners.Borrow(tx, key)
	switch {
	case err != nil:
		return nil, err
	case owner != nil && owner.Claim != q.Expected:
		return owner, nil
	case q.Owner != nil:
		owners.Keep(tx, key, q.Owner)
	case owner != nil:
		owners.Delete(tx, key)
	}
	return q.Owner, nil
}
