// Package links is the data type of short links. A link has a short code and the long URL to which it redirects.
//
// A link stays for its whole life in the shard of the code with which it was created, together with its index entries
// and its clicks. So one command changes all of them. Renaming is described in rename.go.
package links

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the data type's number.
const TypeID = 6

// Operation numbers, used in the log. 1 to 3 and 64 are reserved.
const (
	OpInsert      = 4
	OpEdit        = 5
	OpRemove      = 6
	OpAdmit       = 7
	OpErase       = 8
	OpLocate      = 9
	OpClaim       = 10
	OpFence       = 11
	OpRelease     = 12
	OpBackfill    = 13
	OpRecord      = 14
	OpDeleteStats = 15

	OpLookup    = 65
	OpChanges   = 66
	OpScan      = 67
	OpReusable  = 68
	OpPeriods   = 69
	OpReusables = 70
)

// Type returns the data type.
func Type() fsm.Type {
	return fsm.Type{ID: TypeID, Name: "links", Sweep: sweep, Sweeps: sweeps, Rewind: rewind, Slot: rowSlot, Load: loadRow, Touches: touches, Check: check, Ops: []fsm.Op{
		message.Command(OpInsert, "insert", insert).Bulk(),
		message.Command(OpEdit, "edit", edit).Essential(),
		message.Command(OpRemove, "remove", remove).Essential(),
		message.Command(OpAdmit, "admit", admit).Essential(),
		message.Command(OpErase, "erase", erase).Essential().WholeShard(),
		message.Command(OpLocate, "locate", locate).Essential(),
		message.Command(OpClaim, "claim", claim),
		message.Command(OpFence, "fence", fence).Essential(),
		message.Command(OpRelease, "release", release).Essential(),
		message.Command(OpBackfill, "backfill", backfill).Essential().WholeShard(),
		message.Command(OpRecord, "record", record),
		message.Command(OpDeleteStats, "delete_stats", deleteStats).Essential(),
		message.Query(OpLookup, "lookup", lookup),
		message.Query(OpChanges, "changes", changesSince).WholeShard(),
		message.Scan(OpReusables, "reusables", findReusables).WholeShard(),
		message.Scan(OpScan, "scan", scan).WholeShard(),
		message.Scan(OpReusable, "reusable", findReusable).WholeShard(),
		message.Scan(OpPeriods, "periods", listPeriods),
	}}
}

// Off reports whether a stored link is switched off or taken down.
func Off(l *pb.Link) bool { return (l.Active != nil && !*l.Active) || l.TakedownReason != "" }

// Expired reports whether a link has reached its expiry time or its limit of clicks.
func Expired(l *pb.Link, now fsm.Time) bool {
	return (l.ExpiresAt != nil && timeOf(l.ExpiresAt) <= now) || (l.MaxClicks != nil && l.Clicks >= *l.MaxClicks)
}

// outcome returns a link as the result of an operation. The link must not be stored afterwards.
func outcome(l *pb.Link, now fsm.Time) *pb.Outcome {
	l.Expired = Expired(l, now)
	if l.Private != nil {
		l.Private.RecentVisits = nil
	}
	return &pb.Outcome{Link: l}
}

// ErrTaken returns the error for a code that another link has.
func ErrTaken(code string) error { return fsm.Errorf(fsm.Conflict, "the code %+q is taken", code) }

func errTakenDown(l *pb.Link) error {
	return fsm.Errorf(fsm.Conflict, "the link %+q is taken down: only an admin of all links can delete it or set its expiry", l.ShortCode)
}

func insert(tx *fsm.Tx, q *pb.Insert) (*pb.Outcome, error) {
	if q.Found != nil {
		return &pb.Outcome{Link: q.Found}, nil
	}

	l := q.Link
	if l.ShortCode != "" {
		switch old, err := links.Get(tx, codeKey(l.Domain, l.ShortCode)); {
		case err != nil:
			return nil, err
		case old == nil:
			return add(tx, l)
		case pointerOf(old) != nil:
			return &pb.Outcome{Pointer: pointerOf(old)}, nil
		case q.Reuse && Interchangeable(old, l):
			return outcome(old, tx.Now()), nil
		}
		return nil, ErrTaken(l.ShortCode)
	}

	if q.Reuse {
		if out, err := reusable(tx, l); err != nil || out.Link != nil {
			return out, err
		}
	}

	for _, code := range q.Drawn {
		old, err := links.Borrow(tx, codeKey(l.Domain, code))
		if err != nil {
			return nil, err
		}

		if old == nil || gone(old, tx.Now()) {
			l.ShortCode = code
			return add(tx, l)
		}
	}

	return &pb.Outcome{}, nil
}

func lookup(v *fsm.View, a *pb.Address) (*pb.Outcome, error) {
	return withLink(v, a, func(l *pb.Link) (*pb.Outcome, error) {
		head, err := heads.Get(v, "")
		out := outcome(l, v.Now())
		out.Revision = head.GetRevision()
		return out, err
	})
}

func edit(tx *fsm.Tx, q *pb.Edit) (*pb.Outcome, error) {
	return withLink(tx, q.Address, func(old *pb.Link) (*pb.Outcome, error) {
		if q.Address.KeepTakenDown && old.TakedownReason != "" && q.Update.GetExpiresAt() != nil {
			return nil, errTakenDown(old)
		}

		l := editable(old)
		if q.Update != nil {
			if err := rename(l, q); err != nil {
				return nil, err
			}
			update(l, q.Update)
		}

		set(&l.Private.PasswordHash, q.PasswordHash)
		set(&l.TakedownReason, q.TakedownReason)
		return replace(tx, old, l)
	})
}

// update changes the fields of l that q sets or clears, except for the code and a new password.
func update(l *pb.Link, q *pb.UpdateRequest) {
	cleared := func(field string) bool { return slices.Contains(q.Clear, field) }
	if q.LongUrl != nil {
		l.LongUrl = *q.LongUrl
		l.Private.RawUrl = false
	}

	if q.ExpiresAt != nil || q.Permanent || cleared("expires_at") {
		l.ExpiresAt = q.ExpiresAt
	}
	if q.MaxClicks != nil || cleared("max_clicks") {
		l.MaxClicks = q.MaxClicks
	}
	if q.UserId != nil || cleared("user_id") {
		l.UserId = q.GetUserId()
	}
	if q.Title != nil || cleared("title") {
		l.Title = q.GetTitle()
	}

	if len(q.Tags) > 0 || cleared("tags") {
		l.Tags = q.Tags
	}
	if len(q.Rules) > 0 || cleared("rules") {
		l.Rules = q.Rules
	}
	if q.Utm != nil || cleared("utm") {
		l.Utm = q.Utm
	}
	if cleared("password") {
		l.Private.PasswordHash = ""
	}

	if q.Active != nil {
		l.Active = q.Active
	}

	set(&l.RedirectStatus, q.RedirectStatus)
	set(&l.ForwardQuery, q.ForwardQuery)
}

// set changes a field if value is not nil.
func set[T any](field, value *T) {
	if value != nil {
		*field = *value
	}
}

func remove(tx *fsm.Tx, a *pb.Address) (*pb.Outcome, error) {
	return withLink(tx, a, func(l *pb.Link) (*pb.Outcome, error) {
		if a.KeepTakenDown && l.TakedownReason != "" {
			return nil, errTakenDown(l)
		}
		return outcome(l, tx.Now()), drop(tx, l)
	})
}

func admit(tx *fsm.Tx, q *pb.Admit) (*pb.Outcome, error) {
	return withLink(tx, q.Address, func(l *pb.Link) (*pb.Outcome, error) {
		open := !Off(l) && !Expired(l, tx.Now()) && l.Private.GetPasswordHash() == q.PasswordHash
		if open {
			l.Clicks = Sum(l.Clicks, 1)
			links.Put(tx, rowKey(l), l)
		}

		out := outcome(l, tx.Now())
		out.Counted = open
		return out, nil
	})
}

// maxErase is the number of links that one command erases. Other commands wait for it.
const maxErase = 200

func erase(tx *fsm.Tx, q *pb.Erase) (*pb.Erased, error) {
	var found []*pb.Link
	err := eachLink(tx, userTerm(q.UserId), nil, func(l *pb.Link) bool {
		found = append(found, l)
		return len(found) < maxErase
	})
	if err != nil {
		return nil, err
	}

	r := &pb.Erased{Deleted: uint32(len(found)), More: len(found) == maxErase}
	for _, l := range found {
		if q.KeepTakenDown && l.TakedownReason != "" {
			if err := anonymize(tx, l); err != nil {
				return nil, err
			}
			continue
		}

		if Renamed(l) {
			r.Renamed = append(r.Renamed, &pb.Address{Domain: l.Domain, Code: l.ShortCode, Ref: RefOf(l)})
		}
		if err := drop(tx, l); err != nil {
			return nil, err
		}
	}

	if !r.More && foreignSlots(tx.Slots()) > 0 { // a count from before the split would keep the user's id
		counts.Delete(tx, userTerm(q.UserId))
	}
	return r, nil
}

// anonymize reduces a link to what its takedown needs.
func anonymize(tx *fsm.Tx, l *pb.Link) error {
	dropPeriods(tx, l)
	_, err := replace(tx, l, &pb.Link{
		ShortCode: l.ShortCode, Domain: l.Domain, LongUrl: l.LongUrl, TakedownReason: l.TakedownReason,
		CreatedAt: l.CreatedAt, ExpiresAt: l.ExpiresAt,
		Private: &pb.Private{Id: l.Private.Id, FirstCode: l.Private.FirstCode, Epoch: l.Private.Epoch, RawUrl: l.Private.RawUrl},
	})
	return err
}
