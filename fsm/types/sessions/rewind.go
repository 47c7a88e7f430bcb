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
			fsm.Move(r.Deadline, &stored.(*saved).until)
			tx.PutRow(key, stored)
		}
		return err
	case prefixEnded:
		return rewindEnded(tx, key, r)
	}

	return notices.Rewind(tx, key, func(n *pb.Notice) { fsm.Move(r.Past, &n.AtMs) })
}

func (r *row) rewind(by fsm.Rewind) {
	if r.accessEnd() <= by.From { // the idle timeout would be in the future again
		r.until = min(r.until, by.From)
	}

	for _, t := range [...]*fsm.Time{&r.created, &r.seen, &r.issued} {
		if *t > by.To { // keep its age, from which the idle timeout counts
			*t = min(*t, by.From) - (by.From - by.To)
		}
	}

	r.seen = max(r.seen, r.created)
	r.issued = max(r.issued, r.created)
	fsm.Move(by.Deadline, &r.until, &r.refreshUntil)

	for _, tokens := range [...][]token{r.access.current, r.access.exchanged, r.refresh.current, r.refresh.exchanged} {
		for i := range tokens {
			fsm.Move(by.Deadline, &tokens[i].end)
		}
	}
}

func rewindEnded(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	value, err := tx.Get(key)
	if err != nil {
		return err
	}

	e, err := decodeEnded(value)
	if err == nil && e.at > r.To {
		fsm.Move(r.Past, &e.created, &e.seen, &e.at)
		tx.Set(key, e.append(nil))
	}
	return err
}
