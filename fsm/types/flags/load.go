package flags

import (
	"cmp"
	"fmt"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// load implements fsm.Type.Load. It validates and stores one row from a backup.
func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) (err error) {
	valid := true
	switch key[0] {
	case totals.Prefix:
		row, err := totals.Decode(value)
		valid = err == nil && row.Used != nil
	case items.Prefix:
		row, err := items.Decode(value)
		valid = err == nil && len(row.Revisions) > 0 && len(row.Revisions) == len(row.Sizes)
	case sets.Prefix:
		_, err = sets.Decode(value)
	case versions.Prefix:
		_, err = versions.Decode(value)
	case chunks.Prefix:
		_, err = chunks.Decode(value)
	case receipts.Prefix:
		_, err = receipts.Decode(value)
	default:
		valid = key[0] == prefixSequence
	}

	if err != nil || !valid {
		return fsm.ErrCorrupt
	}

	tx.Set(key, value)
	return nil
}

// check implements fsm.Type.Check. Every version that an item lists must be stored, and every stored version must be listed.
func check(r kv.Reader, now fsm.Time) error {
	v := fsm.ViewOf(r, TypeID, now)
	var itemErr error
	orphans := 0 // stored versions minus listed versions
	err := items.Each(v, "", func(key string, row *pb.ItemRow) bool {
		name, item, _ := strings.Cut(key, "\x00")
		set, err := Set(v, name)
		itemErr = err
		for _, revision := range row.Revisions {
			version, err := versions.Get(v, versionKey(name, revision, item))
			if err == nil && (version == nil || revision > set.GetRevision()) {
				err = fmt.Errorf("%w: item %+q has revision %d, which is not stored", fsm.ErrCorrupt, key, revision)
			}
			itemErr = cmp.Or(itemErr, err)
			orphans--
		}
		return itemErr == nil
	})
	if err = cmp.Or(itemErr, err); err != nil {
		return err
	}

	err = versions.Each(v, "", func(string, *pb.Version) bool {
		orphans++
		return true
	})
	if err == nil && orphans > 0 {
		err = fmt.Errorf("%w: %d versions belong to no item", fsm.ErrCorrupt, orphans)
	}
	return err
}
