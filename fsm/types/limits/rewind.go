package limits

import "github.com/holdfastdb/holdfast/fsm"

// rewind implements fsm.Type.Rewind, which is called when the shard time is set back. All times in the counter shift back by
// the same amount, so the counter keeps its tokens and refills from the new time on.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	if isOwnerIndexKey(key) {
		return nil
	}

	stored, err := tx.Row(key, decodeRow)
	if err != nil || stored == nil {
		return err
	}

	counter := stored.(*row)
	shift := r.From - r.To
	for i := range counter.holds {
		counter.holds[i].at -= shift
		counter.holds[i].until -= shift
	}

	// Windows are aligned to the clock, so they cannot simply shift. A window that starts at or before the new time keeps
	// its count and its end. The count of a later window moves to the window that contains the new time. begin is that window's start.
	moveWindow := func(start *fsm.Time, begin fsm.Time) {
		switch {
		case *start <= r.To:
			counter.expires += shift
		case counter.expires <= r.To: // the window had already ended
			*start -= shift
		default:
			counter.expires = max(counter.expires, counter.expires+shift-(*start-begin))
			*start = begin
		}
	}

	counter.expires -= shift
	switch st := counter.state.(type) {
	case *tokenBucket:
		st.at -= shift
	case *leakyBucket:
		st.at -= shift
	case *slidingLog:
		for i := range st.entries {
			st.entries[i].at -= shift
		}
		if st.owed > 0 {
			st.due -= shift
		}
	case *fixedWindow:
		moveWindow(&st.start, r.To) // the next advance computes the real start of the window
	case *slidingWindow:
		begin, _ := alignedWindow(r.To, st.window, 0)
		moveWindow(&st.start, begin)
	}

	tx.PutRow(key, counter)
	return nil
}
