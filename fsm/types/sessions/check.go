package sessions

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// check verifies that users' records, sessions, ended sessions and counts agree; see fsm.Type.
func check(r kv.Reader, now fsm.Time) error {
	v := fsm.ViewOf(r, TypeID, now)
	var active [numKinds + 1]uint64
	err := forEachKey(v, prefixSession, func(_, value []byte) error {
		stored, err := decodeRow(value)
		if err != nil {
			return err
		}
		active[stored.(*row).kind]++
		return nil
	})
	if err != nil {
		return err
	}

	stored, err := v.Row([]byte(keyCounts), decodeCounts)
	if err != nil {
		return err
	}

	applied, err := fsm.ReadApplied(r)
	if err != nil {
		return err
	}

	// Skip this check after a split: the parent shard keeps the session counts, so they are only correct when summed over all shards.
	if c, _ := stored.(*counts); applied.LastSplit.Index == 0 && cmp.Or(c, &counts{}).active != active {
		return fmt.Errorf("%v sessions are stored, but %v are counted", active, stored)
	}

	isLive := make(map[Key]bool)
	isEnded := make(map[Key]bool)
	err = forEachKey(v, prefixUser, func(key, value []byte) error {
		var k UserKey
		copy(k[:], key)
		return checkUser(k, value, isLive, isEnded)
	})
	if err != nil {
		return err
	}

	for _, part := range [...]struct {
		prefix byte
		listed map[Key]bool
		all    bool // every listed session must have a row under prefix
	}{{prefixSession, isLive, true}, {prefixEnded, isEnded, true}, {prefixAttributes, isLive, false}} {
		if err := checkListed(v, part.prefix, part.listed, part.all); err != nil {
			return err
		}
	}

	return nil
}

// checkUser verifies a user's record and adds its sessions to isLive and isEnded.
func checkUser(k UserKey, value []byte, isLive, isEnded map[Key]bool) error {
	stored, err := decodeUserRow(value)
	if err != nil {
		return err
	}

	u := stored.(*user)
	if n := len(u.live); n > MaxSessions || n+len(u.ended) == 0 || len(u.ended) > maxHistory {
		return fmt.Errorf("%d live and %d ended sessions are listed", n, len(u.ended))
	}

	for i, e := range u.live {
		if i > 0 && e.number <= u.live[i-1].number {
			return fmt.Errorf("session %d is listed after %d", e.number, u.live[i-1].number)
		}
		isLive[Key{k, e.number}] = true
	}

	for _, number := range u.ended {
		isEnded[Key{k, number}] = true
	}
	return nil
}

// checkListed verifies that each session stored under prefix is listed in its user's record. If mustExist is true, each
// listed session must also be stored.
func checkListed(v *fsm.View, prefix byte, listed map[Key]bool, mustExist bool) error {
	n := 0
	err := forEachKey(v, prefix, func(key, _ []byte) error {
		n++
		if !listed[DecodeKey(key)] {
			return errors.New("not listed in the user's record")
		}
		return nil
	})
	if err == nil && mustExist && n != len(listed) {
		err = fmt.Errorf("%d keys are stored under %c, and users' records list %d", n, prefix, len(listed))
	}
	return err
}

// forEachKey calls fn for each key that starts with prefix. It strips the prefix from the key.
func forEachKey(v *fsm.View, prefix byte, fn func(key, value []byte) error) error {
	return message.EachRaw(v, []byte{prefix}, []byte{prefix + 1}, func(key, value []byte) (bool, error) {
		if err := fn(key[1:], value); err != nil {
			return false, fmt.Errorf("%c %x: %w", prefix, key[1:], err)
		}
		return true, nil
	})
}
