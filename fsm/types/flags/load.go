package flags

import "github.com/holdfastdb/holdfast/fsm"

// load checks and stores a row of a backup.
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
