package sessions

import (
	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
)

// rewind implements fsm.Type.Rewind. Sessions and tokens keep their remaining lifetime, so a rewind never extends one.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	switch key[0] {
	case prefixSession:
		stored, err := tx.Row(key, decodeRow)
		if stored != nil {
			stored.(*row).rewind(r)
			tx.PutRow(key, stored)
		}
		return err
	case prefixSaved:
		stored, err := tx.Row(key, decodeSaved)
		if stored != nil {
			fsm.RewindTimes(r.Deadline, &stored.(*saved).until)
			tx.PutRow(key, stored)
		}
		return err
	case prefixEnded:
		return rewindEnded(tx, key, r)
	}

	return notices.Rewind(tx, key, func(n *pb.Notice) { fsm.RewindTimes(r.Past, &n.AtMs) })
}

func (r *row) rewind(by fsm.Rewind) {
	if r.accessExpiry() <= by.From { // the access tokens have expired, and the rewind must not revive them
		r.until = min(r.until, by.From)
	}

	for _, t := range [...]*fsm.Time{&r.created, &r.lastSeen, &r.issued} {
		if *t > by.To { // preserve the timestamp's age, on which the idle timeout depends
			*t = min(*t, by.From) - (by.From - by.To)
		}
	}

	r.lastSeen = max(r.lastSeen, r.created)
	r.issued = max(r.issued, r.created)
	fsm.RewindTimes(by.Deadline, &r.until, &r.refreshUntil)

	for _, tokens := range [...][]token{r.access.current, r.access.exchanged, r.refresh.current, r.refresh.exchanged} {
		for i := range tokens {
			fsm.RewindTimes(by.Deadline, &tokens[i].expiry)
		}
	}
}

func rewindEnded(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	value, err := tx.Get(key)
	if err != nil {
		return err
	}

	e, err := decodeEnded(value)
	if err == nil && e.endedAt > r.To {
		fsm.RewindTimes(r.Past, &e.created, &e.lastSeen, &e.endedAt)
		tx.Set(key, e.append(nil))
	}
	return err
}
