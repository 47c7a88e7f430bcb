package sessions

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// user is the record of a user, stored under its UserKey. It lists the user's live sessions, oldest first, and the
// ended ones, in the order in which they ended.
type user struct {
	live  []entry
	ended []uint64
}

// entry is a session in its user's record, with the data that is needed to enforce limits.
type entry struct {
	number uint64
	device uint64 // same as row.device
}

// maxEnded is the maximum number of ended sessions that are kept for a user.
const maxEnded = 100

// Append implements fsm.Row.
func (u *user) Append(dst []byte) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(u.live)))
	for _, e := range u.live {
		dst = binary.AppendUvarint(dst, e.number)
		dst = binary.LittleEndian.AppendUint64(dst, e.device)
	}

	dst = binary.AppendUvarint(dst, uint64(len(u.ended)))
	for _, number := range u.ended {
		dst = binary.AppendUvarint(dst, number)
	}
	return dst
}

func decodeUserRow(b []byte) (fsm.Row, error) {
	d := wire.NewDecoder(b)
	u := &user{live: make([]entry, d.Count(9))}
	for i := range u.live {
		u.live[i] = entry{number: d.Uvarint(), device: d.Uint64()}
	}

	u.ended = make([]uint64, d.Count(1))
	for i := range u.ended {
		u.ended[i] = d.Uvarint()
	}

	if err := d.End("user of sessions"); err != nil {
		return nil, err
	}
	return u, nil
}

func loadUser(tx *fsm.Tx, k UserKey) (*user, error) {
	stored, err := tx.Row(k.under(prefixUser), decodeUserRow)
	if err != nil {
		return nil, fmt.Errorf("read user of sessions: %w", err)
	}
	if stored == nil {
		return &user{}, nil
	}
	return stored.(*user), nil
}

func (u *user) put(tx *fsm.Tx, k UserKey) {
	if len(u.live)+len(u.ended) == 0 {
		tx.DeleteRow(k.under(prefixUser))
		return
	}
	tx.PutRow(k.under(prefixUser), u)
}

// removeLive removes a live session from the record.
func (u *user) removeLive(number uint64) {
	u.live = slices.DeleteFunc(u.live, func(e entry) bool { return e.number == number })
}

// removeEnded removes an ended session from the record.
func (u *user) removeEnded(number uint64) {
	u.ended = slices.DeleteFunc(u.ended, func(n uint64) bool { return n == number })
}

// excess returns the sessions that must end so that the user can have another one on the given device; a limit of 0
// means no limit. It chooses the oldest ones. A device that must go loses all its sessions. Sessions on unknown devices
// (0) do not count as a device.
func (u *user) excess(device uint64, sessions, devices int) []uint64 {
	var out []uint64
	leaves := make(map[uint64]bool)

	if devices > 0 {
		var order []uint64
		seen := map[uint64]bool{device: true, 0: true}
		for _, e := range u.live {
			if !seen[e.device] {
				seen[e.device] = true
				order = append(order, e.device)
			}
		}

		others := devices
		if device != 0 && !inject.On(inject.DeviceMore) {
			others--
		}

		for i := range max(len(order)-others, 0) {
			leaves[order[i]] = true
		}
	}

	left := 0
	for _, e := range u.live {
		if leaves[e.device] {
			out = append(out, e.number)
		} else {
			left++
		}
	}

	for _, e := range u.live {
		if sessions == 0 || left < sessions || (inject.On(inject.OneTooMany) && left == sessions) {
			break
		}
		if !leaves[e.device] {
			out = append(out, e.number)
			left--
		}
	}

	return out
}
