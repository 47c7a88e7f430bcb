package links

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
)

// The new code of a link usually hashes to another shard, but the link does not move. A rename has three steps:
//
//  1. locate returns the link and its epoch.
//  2. claim stores a pointer to the link under the new code.
//  3. edit gives the link the new code if its epoch is unchanged. This is the commit point.
//
// A pointer has an effect only while its link has that code, so a crash between the steps changes nothing that users can
// see. The epoch is a fencing token. A request that finds a pointer under the code it needs sends a fence command to the link's
// shard. That command aborts an uncommitted rename by advancing the epoch. The request can then delete the pointer with release.

// Renamed reports whether a stored link is reached through a pointer.
func Renamed(l *pb.Link) bool { return l.Private.GetFirstCode() != "" }

// pointerOf returns the pointer that a row holds, or nil if the row is a link.
func pointerOf(row *pb.Link) *pb.Pointer { return row.GetPrivate().GetPointer() }

// locate returns a link. It changes nothing, but is a command so that its result is stored for retries. A retried rename
// then gets the same link, even if the first attempt has committed and the old code no longer resolves.
func locate(tx *fsm.Tx, a *pb.Address) (*pb.Outcome, error) {
	return withLink(tx, a, func(l *pb.Link) (*pb.Outcome, error) { return outcome(l, tx.Now()), nil })
}

// claim stores a pointer under a code. If a different pointer occupies the code, claim returns that pointer instead.
func claim(tx *fsm.Tx, req *pb.Claim) (*pb.Outcome, error) {
	key := codeKey(req.Pointer.Ref.Domain, req.Code)
	switch old, err := links.Get(tx, key); {
	case err != nil:
		return nil, err
	case old == nil: // the code is free
	case pointerOf(old) == nil:
		return nil, ErrTaken(req.Code)
	case proto.Equal(pointerOf(old), req.Pointer):
		return &pb.Outcome{}, nil
	default:
		return &pb.Outcome{Pointer: pointerOf(old)}, nil
	}

	if err := vacate(tx, key); err != nil {
		return nil, err
	}

	links.Put(tx, key, &pb.Link{Private: &pb.Private{Pointer: req.Pointer}})
	return &pb.Outcome{}, nil
}

// rename sets the code of l to the edit's alias, if it has one. It fails if the link's epoch has changed since locate.
func rename(l *pb.Link, req *pb.Edit) error {
	if req.Update.Alias == nil {
		return nil
	}
	if l.TakedownReason != "" { // a rename would free the code for a new link to the same target
		return fsm.Errorf(fsm.Conflict, "cannot rename %+q: it is taken down", l.ShortCode)
	}
	if l.Private.Epoch != req.Epoch {
		return fsm.Errorf(fsm.Conflict, "cannot rename %+q: another request renamed it or asked for the same code; try again", l.ShortCode)
	}

	l.Private.FirstCode = RefOf(l).FirstCode
	l.Private.Epoch++
	l.ShortCode = *req.Update.Alias
	return nil
}

// fence returns the link if it currently has the pointer's code. Otherwise it ensures that the pointer can never take
// effect.
func fence(tx *fsm.Tx, req *pb.Claim) (*pb.Outcome, error) {
	switch old, err := byRef(tx, req.Pointer.Ref); {
	case err != nil:
		return &pb.Outcome{}, err
	case old == nil || pastRetention(old, tx.Now()): // the link was deleted
		return &pb.Outcome{}, nil
	case old.ShortCode == req.Code: // the rename has committed
		return outcome(old, tx.Now()), nil
	case old.Private.GetEpoch() != req.Pointer.Epoch: // the pointer is already stale
		return &pb.Outcome{}, nil
	default: // the rename may still be pending: abort it
		l := editable(old)
		l.Private.Epoch++
		if err := recordChange(tx, old); err != nil {
			return nil, err
		}
		links.Put(tx, rowKey(l), l)
		return &pb.Outcome{}, reindex(tx, old, l)
	}
}

// release deletes a fenced pointer. It does nothing if the code no longer holds that pointer.
func release(tx *fsm.Tx, req *pb.Claim) (*pb.Outcome, error) {
	key := codeKey(req.Pointer.Ref.Domain, req.Code)
	row, err := links.Get(tx, key)
	if err == nil && proto.Equal(pointerOf(row), req.Pointer) {
		links.Delete(tx, key)
	}
	return &pb.Outcome{}, err
}
