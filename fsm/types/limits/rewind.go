package limits

import "github.com/holdfastdb/holdfast/fsm"

// rewind implements fsm.Type.Rewind. A counter moves as a whole, so it keeps its tokens and refills from now on.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	stored, err := tx.Row(key, decodeRow)
	if err != nil || stored == nil {
		return err
	}
	c, back := stored.(*row), r.From-r.To
	for i := range c.holds {
		c.holds[i].at -= back
		c.holds[i].until -= back
	}
	// A window that has begun by the new time stays, because it is aligned to the calendar. It keeps its count, and its end.
	moveWindow := func(start *fsm.Time) {
		if *start <= r.To {
			c.expires += back
		} else {
			*start -= back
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
	case *fixedWindow:
		moveWindow(&st.start)
	case *slidingWindow:
		moveWindow(&st.start)
	}
	tx.PutRow(key, c)
	return nil
}
