package activity

import (
	"cmp"
	"errors"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func rowSlot(key, _ []byte) (slot uint16, ok bool) {
	switch {
	case len(key) <= pages.IDSize:
		return 0, false
	case blobs.Owns(key):
		return blobs.RowSlot(key), true
	}
	return pages.SlotOf(key[1:]), true
}

func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	switch rest := len(key) - 1 - pages.IDSize; {
	case rest < 0:
		return message.ErrUnknownKey
	case blobs.Owns(key):
		return blobs.Load(tx, key, value)
	case pages.Owns(key):
		return pages.Load(tx, key, value)
	case key[0] == partitions.Prefix && rest == 0:
		return partitions.Load(tx, key, value)
	case key[0] == files.Prefix && rest == blobs.IDSize:
		return files.Load(tx, key, value)
	case key[0] == links.Prefix && rest == HashSize:
		return links.Load(tx, key, value)
	case key[0] == devices.Prefix && rest == 2*HashSize:
		return devices.Load(tx, key, value)
	case key[0] == tombstoneRows.Prefix && rest == HashSize:
		return tombstoneRows.Load(tx, key, value)
	case key[0] == rejections.Prefix && rest == 2:
		return rejections.Load(tx, key, value)
	}

	return message.ErrUnknownKey
}

// check implements fsm.Type.Check.
func check(r kv.Reader, _ fsm.Time) error {
	v := fsm.NewView(r, pb.TypeID)
	owned := make(map[string]int64)
	err := files.Each(v, "", func(_ string, f *state.File) bool {
		owned[string(f.Blob)] = int64(f.Bytes)
		return true
	})
	return errors.Join(err, blobs.Check(v, owned), checkPartitions(v), checkLinks(v), checkStoredBytes(v))
}

// checkPartitions verifies that no open page was trimmed, and that OpenedAt is set exactly if there are open pages, so that the
// leader will flush them.
func checkPartitions(v *fsm.View) error {
	return partitions.Walk(v, func(id string, p *state.Partition) error {
		head, err := pages.Head(v, []byte(id))
		switch {
		case err != nil || p.DroppedUntil != 0:
			return err
		case p.Sealed < head.GetFirst() || p.Sealed > head.GetNext():
			return fmt.Errorf("a partition is flushed up to page %d, but has the pages from %d to %d", p.Sealed, head.GetFirst(), head.GetNext())
		case (p.Sealed < head.GetNext()) != (p.OpenedAt != 0):
			return errors.New("a partition does not know whether it has open pages")
		case p.Applied > p.Marked || p.FlushesDone > p.FlushesWanted:
			return errors.New("a partition has done more than was asked for")
		}
		return nil
	})
}

// checkLinks verifies that the devices table, which an erasure uses to find a user's links, has exactly one row for each link.
func checkLinks(v *fsm.View) error {
	count := 0
	err := links.Walk(v, func(key string, l *state.Link) error {
		count++
		row, err := devices.GetNoCopy(v, key[:pages.IDSize]+string(l.UserHash)+key[pages.IDSize:])
		if row == nil || key[pages.IDSize:] != string(l.AnonymousHash) {
			return errors.Join(err, errors.New("the links and the devices of users do not match"))
		}
		return nil
	})
	return cmp.Or(err, message.CheckCount(v, devices.Prefix, count))
}
