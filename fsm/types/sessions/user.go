package sessions

import (
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// user is the record of a user, stored under its UserKey. It lists the user's live sessions, oldest first, and the
// ended ones, in the order in which they ended.
type user struct {
	live  []liveSession
	ended []uint64
}

// liveSession is an element of user.live. It has the data needed to enforce the session and device limits.
type liveSession struct {
	number uint64
	device uint64 // same as row.device
}

// maxHistory is the maximum number of ended sessions that are kept for a user.
const maxHistory = 100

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
	u := &user{live: make([]liveSession, d.Count(9))} // an entry takes at least 1+8 bytes
	for i := range u.live {
		u.live[i] = liveSession{number: d.Uvarint(), device: d.Uint64()}
	}

	u.ended = make([]uint64, d.Count(1))
	for i := range u.ended {
		u.ended[i] = d.Uvarint()
	}

	return u, d.Finish("user of sessions")
}

// loadUser returns a user's record, or an empty record if there is none.
func loadUser(from message.Reader, k UserKey) (*user, error) {
	stored, err := message.ReadRow(from, k.storageKey(prefixUser), decodeUserRow)
	if err != nil {
		return nil, fmt.Errorf("read user of sessions: %w", err)
	}
	if stored == nil {
		return &user{}, nil
	}
	return stored.(*user), nil
}

// put stores the record, or deletes it if it is empty.
func (u *user) put(tx *fsm.Tx, k UserKey) {
	if len(u.live)+len(u.ended) == 0 {
		tx.DeleteRow(k.storageKey(prefixUser))
		return
	}
	tx.PutRow(k.storageKey(prefixUser), u)
}

// removeLive removes a live session from the record.
func (u *user) removeLive(number uint64) {
	u.live = slices.DeleteFunc(u.live, func(e liveSession) bool { return e.number == number })
}

// removeEnded removes an ended session from the record.
func (u *user) removeEnded(number uint64) {
	u.ended = slices.DeleteFunc(u.ended, func(n uint64) bool { return n == number })
}

// sessionsOverLimit returns the numbers of the sessions to evict, oldest first, so that the user can start another session on
// device. A limit of 0 means no limit. Evicting a device evicts all of its sessions. An unknown device (hash 0) does not count
// toward the device limit.
func (u *user) sessionsOverLimit(device uint64, maxSessions, maxDevices int) []uint64 {
	var evicted []uint64
	evictedDevices := make(map[uint64]bool)

	if maxDevices > 0 {
		var otherDevices []uint64
		seen := map[uint64]bool{device: true, 0: true}
		for _, e := range u.live {
			if !seen[e.device] {
				seen[e.device] = true
				otherDevices = append(otherDevices, e.device)
			}
		}

		maxOthers := maxDevices
		if device != 0 && !inject.On(inject.ExceedDeviceLimit) {
			maxOthers--
		}

		for i := range max(len(otherDevices)-maxOthers, 0) {
			evictedDevices[otherDevices[i]] = true
		}
	}

	remaining := 0
	for _, e := range u.live {
		if evictedDevices[e.device] {
			evicted = append(evicted, e.number)
		} else {
			remaining++
		}
	}

	for _, e := range u.live {
		if maxSessions == 0 || remaining < maxSessions || (inject.On(inject.ExceedSessionLimit) && remaining == maxSessions) {
			break
		}
		if !evictedDevices[e.device] {
			evicted = append(evicted, e.number)
			remaining--
		}
	}

	return evicted
}
