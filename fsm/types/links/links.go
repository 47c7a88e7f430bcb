// Package links is the replicated state machine for short links. A link maps a short code to a target URL.
//
// A link is stored in the shard that owns its first code, together with its index entries and statistics, so one command
// updates all of them atomically. A rename does not move the link; it stores a pointer under the new code (see rename.go).
//
// # Terms
//
//   - An alias is a code that the client chose. A drawn code is one that the node generated at random.
//   - The private part (Link.Private) holds internal fields, such as the id and the password hash.
//   - An inherited link was stored by an old release (docs/operations/upgrade.md) and may lack the private part.
//   - The head is the shard's single metadata row: last id, revision, retention and backfill progress.
//   - A period holds a link's click statistics for one hour, one day, or all time.
//
// # Invariants
//
//   - A code in a domain belongs to at most one link or pointer.
//   - The index describes exactly the stored links that have a private part; check verifies this.
//   - Every edit and deletion of a link advances the shard's revision, which nodes use to validate their caches. Clicks
//     and new links do not advance it.
//
// Commands are deterministic: the node supplies random codes and password hashes (rpc/types/links). Package fsm applies
// commands one at a time and deduplicates retries, so this package has no locks or goroutines. In a split, a link's rows go
// to the shard that owns the link's hash slot; split.go explains what happens to the other rows.
//
// # Files
//
// links.go has the main commands, and rows.go the key layout. index.go, counts.go, backfill.go and search.go implement
// search. clicks.go, periods.go and tally.go implement statistics. changes.go has the change log for caches, and load.go
// loads rows that come from another shard.
package links

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the data type's number.
const TypeID = 6

// Operation numbers, as stored in the Raft log. 1 to 3 and 64 are reserved.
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
	return fsm.Type{ID: TypeID, Name: "links", Sweep: sweep, CanSweep: sweeps, Rewind: rewind, Slot: rowSlot, Load: loadRow, CallSlots: touches, Check: check, Ops: []fsm.Op{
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

// Disabled reports whether a stored link is switched off or taken down.
func Disabled(l *pb.Link) bool { return (l.Active != nil && !*l.Active) || l.TakedownReason != "" }

// Expired reports whether a link has reached its expiry time or its click limit.
func Expired(l *pb.Link, now fsm.Time) bool {
	return (l.ExpiresAt != nil && timeOf(l.ExpiresAt) <= now) || (l.MaxClicks != nil && l.Clicks >= *l.MaxClicks)
}

// outcome wraps a link as the result of an operation. It modifies the link, which must not be stored afterwards.
func outcome(l *pb.Link, now fsm.Time) *pb.Outcome {
	l.Expired = Expired(l, now)
	if l.Private != nil {
		l.Private.RecentVisits = nil
	}
	return &pb.Outcome{Link: l}
}

// ErrTaken returns the Conflict error for a code that belongs to another link.
func ErrTaken(code string) error { return fsm.Errorf(fsm.Conflict, "the code %+q is taken", code) }

func errTakenDown(l *pb.Link) error {
	return fsm.Errorf(fsm.Conflict, "the link %+q is taken down: only an admin of all links can delete it or set its expiry", l.ShortCode)
}

// insert creates a link under its alias, or else under the first drawn code that is free. If a pointer occupies the alias,
// insert returns that pointer. If all drawn codes are taken, it returns an empty outcome.
func insert(tx *fsm.Tx, req *pb.Insert) (*pb.Outcome, error) {
	// The node has found a link to reuse. The command only records that result for retries.
	if req.Found != nil {
		return &pb.Outcome{Link: req.Found}, nil
	}

	l := req.Link
	if l.ShortCode != "" {
		switch old, err := links.Get(tx, codeKey(l.Domain, l.ShortCode)); {
		case err != nil:
			return nil, err
		case old == nil:
			return add(tx, l)
		case pointerOf(old) != nil:
			return &pb.Outcome{Pointer: pointerOf(old)}, nil
		case req.Reuse && Interchangeable(old, l):
			return outcome(old, tx.Now()), nil
		}
		return nil, ErrTaken(l.ShortCode)
	}

	// A concurrent request may have created a reusable link since the node searched.
	if req.Reuse {
		if out, err := reusable(tx, l); err != nil || out.Link != nil {
			return out, err
		}
	}

	for _, code := range req.Drawn {
		old, err := links.GetNoCopy(tx, codeKey(l.Domain, code))
		if err != nil {
			return nil, err
		}

		if old == nil || pastRetention(old, tx.Now()) {
			l.ShortCode = code
			return add(tx, l)
		}
	}

	return &pb.Outcome{}, nil
}

// lookup returns a link together with the shard's revision, from which a cache can poll for changes.
func lookup(v *fsm.View, a *pb.Address) (*pb.Outcome, error) {
	return withLink(v, a, func(l *pb.Link) (*pb.Outcome, error) {
		head, err := heads.Get(v, "")
		out := outcome(l, v.Now())
		out.Revision = head.GetRevision()
		return out, err
	})
}

// edit updates, renames or takes down a link.
func edit(tx *fsm.Tx, req *pb.Edit) (*pb.Outcome, error) {
	return withLink(tx, req.Address, func(old *pb.Link) (*pb.Outcome, error) {
		// An expiry would eventually free the code of a taken-down link, so setting one needs the same permission as deleting the link.
		if req.Address.KeepTakenDown && old.TakedownReason != "" && req.Update.GetExpiresAt() != nil {
			return nil, errTakenDown(old)
		}

		l := editable(old)
		if req.Update != nil {
			if err := rename(l, req); err != nil {
				return nil, err
			}
			update(l, req.Update)
		}

		setIfPresent(&l.Private.PasswordHash, req.PasswordHash)
		setIfPresent(&l.TakedownReason, req.TakedownReason)
		return replace(tx, old, l)
	})
}

// update applies the fields that req sets or clears to l. The caller handles a new code and a new password.
func update(l *pb.Link, req *pb.UpdateRequest) {
	cleared := func(field string) bool { return slices.Contains(req.Clear, field) }
	if req.LongUrl != nil {
		l.LongUrl = *req.LongUrl
		l.Private.RawUrl = false
	}

	if req.ExpiresAt != nil || req.Permanent || cleared("expires_at") {
		l.ExpiresAt = req.ExpiresAt
	}
	if req.MaxClicks != nil || cleared("max_clicks") {
		l.MaxClicks = req.MaxClicks
	}
	if req.UserId != nil || cleared("user_id") {
		l.UserId = req.GetUserId()
	}
	if req.Title != nil || cleared("title") {
		l.Title = req.GetTitle()
	}

	if len(req.Tags) > 0 || cleared("tags") {
		l.Tags = req.Tags
	}
	if len(req.Rules) > 0 || cleared("rules") {
		l.Rules = req.Rules
	}
	if req.Utm != nil || cleared("utm") {
		l.Utm = req.Utm
	}
	if cleared("password") {
		l.Private.PasswordHash = ""
	}

	if req.Active != nil {
		l.Active = req.Active
	}

	setIfPresent(&l.RedirectStatus, req.RedirectStatus)
	setIfPresent(&l.ForwardQuery, req.ForwardQuery)
}

// setIfPresent copies *value to *field unless value is nil.
func setIfPresent[T any](field, value *T) {
	if value != nil {
		*field = *value
	}
}

// remove deletes a link and returns its last state.
func remove(tx *fsm.Tx, a *pb.Address) (*pb.Outcome, error) {
	return withLink(tx, a, func(l *pb.Link) (*pb.Outcome, error) {
		if a.KeepTakenDown && l.TakedownReason != "" {
			return nil, errTakenDown(l)
		}
		return outcome(l, tx.Now()), drop(tx, l)
	})
}

// admit counts one click if the link is active, has not expired, and still has the password that the node verified.
// Checking and counting in one command makes click limits exact.
func admit(tx *fsm.Tx, req *pb.Admit) (*pb.Outcome, error) {
	return withLink(tx, req.Address, func(l *pb.Link) (*pb.Outcome, error) {
		allowed := !Disabled(l) && !Expired(l, tx.Now()) && l.Private.GetPasswordHash() == req.PasswordHash
		if allowed {
			l.Clicks = SaturatingAdd(l.Clicks, 1)
			links.Put(tx, rowKey(l), l)
		}

		out := outcome(l, tx.Now())
		out.Counted = allowed
		return out, nil
	})
}

// maxErase is the number of links that one erase command deletes. It bounds the apply time of the command.
const maxErase = 200

// erase deletes up to maxErase links of a user. It returns the renamed ones, so that the node can delete their pointers.
func erase(tx *fsm.Tx, req *pb.Erase) (*pb.Erased, error) {
	var found []*pb.Link
	err := eachLink(tx, userTerm(req.UserId), nil, func(l *pb.Link) bool {
		found = append(found, l)
		return len(found) < maxErase
	})
	if err != nil {
		return nil, err
	}

	resp := &pb.Erased{Deleted: uint32(len(found)), More: len(found) == maxErase}
	for _, l := range found {
		if req.KeepTakenDown && l.TakedownReason != "" {
			if err := anonymize(tx, l); err != nil {
				return nil, err
			}
			continue
		}

		if Renamed(l) {
			resp.Renamed = append(resp.Renamed, &pb.Address{Domain: l.Domain, Code: l.ShortCode, Ref: RefOf(l)})
		}
		if err := drop(tx, l); err != nil {
			return nil, err
		}
	}

	// After a split, the user's link count may be too high and never reach 0. Delete its row explicitly, because the key
	// contains the user's id.
	if !resp.More && numSlotsOutside(tx.Slots()) > 0 {
		counts.Delete(tx, userTerm(req.UserId))
	}
	return resp, nil
}

// anonymize removes the owner, settings and statistics of a link, and keeps only what its takedown needs.
func anonymize(tx *fsm.Tx, l *pb.Link) error {
	dropPeriods(tx, l)
	_, err := replace(tx, l, &pb.Link{
		ShortCode: l.ShortCode, Domain: l.Domain, LongUrl: l.LongUrl, TakedownReason: l.TakedownReason,
		CreatedAt: l.CreatedAt, ExpiresAt: l.ExpiresAt,
		Private: &pb.Private{Id: l.Private.Id, FirstCode: l.Private.FirstCode, Epoch: l.Private.Epoch, RawUrl: l.Private.RawUrl},
	})
	return err
}
