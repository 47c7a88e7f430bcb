package limits

import "github.com/holdfastdb/holdfast/fsm"

// rewind implements fsm.Type.Rewind. A counter moves as a whole, so it keeps its tokens and refills from now on.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	if isListing(key) {
		return nil
	}

	stored, err := tx.Row(key, decodeRow)
	if err != nil || stored == nil {
		return err
	}

	c := stored.(*row)
	back := r.From - r.To
	for i := range c.holds {
		c.holds[i].at -= back
		c.holds[i].until -= back
	}

	// Windows are aligned to the calendar. One that has begun by the new time stays, with its count and its end. The count of
	// a later one goes to the window of the new time, which begins at begin.
	moveWindow := func(start *fsm.Time, begin fsm.Time) {
		switch {
		case *start <= r.To:
			c.expires += back
		case c.expires <= r.To: // it has ended
			*start -= back
		default:
			c.expires = max(c.expires, c.expires+back-(*start-begin))
			*start = begin
		}
	}

	c.expires -= back
	switch st := c.st.(type) {
	case *tokenBucket:
		st.at -= back
	case *leakyBucket:
		st.at -= back
	case *slidingLog:
		for i := range st.entries {
			st.entries[i].at -= back
		}
		if st.owed > 0 {
			st.due -= back
		}
	case *fixedWindow:
		moveWindow(&st.start, r.To) // the next advance finds the true beginning
	case *slidingWindow:
		begin, _ := aligned(r.To, st.window, 0)
		moveWindow(&st.start, begin)
	}

	tx.PutRow(key, c)
	return nil
}
