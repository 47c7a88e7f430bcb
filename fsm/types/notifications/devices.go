package notifications

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
)

// A device address has a single owner, recorded in a row whose hash slot differs from that of the user's row. Registration therefore
// takes several commands: stage the device, remove it from the previous owner, claim the address, and activate the device. A
// competing registration removes the staged device before it claims the address, so the address is active for at most one user,
// no matter where a registration is interrupted.

// MaxDevices is the maximum number of devices per user. Registering another evicts the least recently registered one.
const MaxDevices = 20

// stageDevice adds a device to a user, replacing any with the same id or address. The device is inactive unless the user already
// has an active device with that address.
func stageDevice(tx *fsm.Tx, req *state.StageDevice) (*state.Staged, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	d := req.Device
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

	// Give the user an empty profile if it has none, so that the user still exists after its last device is removed.
	u.Profile = cmp.Or(u.Profile, &state.Contact{})
	storeUser(tx, u)
	result.Active = d.Active
	return result, nil
}

// activateDevice activates the staged device with the request's claim id, which identifies one registration of an address.
func activateDevice(tx *fsm.Tx, req *state.DeviceRef) (*state.Empty, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	// If the device is missing, a later registration has replaced it. The command still succeeds.
	for _, d := range u.Devices {
		if d.Claim == req.Claim {
			d.Active = true
			storeUser(tx, u)
		}
	}
	return &state.Empty{}, nil
}

// dropDevice removes a user's device by its claim id or, if that is 0, by its device id.
func dropDevice(tx *fsm.Tx, req *state.DeviceRef) (*state.Dropped, error) {
	u, err := userOf(tx, req.User)
	if err != nil {
		return nil, err
	}

	dropped := removeDevices(tx, u, func(d *state.Device) bool {
		if req.Claim != 0 {
			return d.Claim == req.Claim
		}
		return d.Id == req.Id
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

// claim is a compare-and-swap on the owner of a device address. It sets req.Owner, or deletes the row if req.Owner is nil,
// provided that the address is unowned or its claim id is req.Expected. It returns the resulting owner.
func claim(tx *fsm.Tx, req *state.Claim) (*state.Owner, error) {
	key := userKey(req.Address)
	owner, err := owners.GetNoCopy(tx, key)
	switch {
	case err != nil:
		return nil, err
	case owner != nil && owner.Claim != req.Expected:
		return owner, nil
	case req.Owner != nil:
		owners.PutNoCopy(tx, key, req.Owner)
	case owner != nil:
		owners.Delete(tx, key)

		// Tokens die all the time. Deleting the entry of a dead token with its device keeps the suppression list from growing forever.
		_, err = lift(tx, LiftGoneDevice(DevicePrefix+req.Address, ""))
	}
	return req.Owner, err
}
