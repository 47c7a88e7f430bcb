package links

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
)

// The new code of a link usually belongs to another shard. The link does not move there. A rename has three steps:
//
//  1. locate returns the link and its epoch.
//  2. claim stores a pointer to the link under the new code.
//  3. edit gives the link the new code, if its epoch is still the same. This is the commit.
//
// A pointer only has an effect while its link has that code. So a crash between the steps changes nothing that users
// can see. A request that needs the code of a pointer sends fence to the link, which aborts the rename unless it is
// committed, and then deletes the pointer with release.

// Renamed reports whether a stored link is reached through a pointer.
func Renamed(l *pb.Link) bool { return l.Private.GetFirstCode() != "" }

func pointerOf(row *pb.Link) *pb.Pointer { return row.GetPrivate().GetPointer() }

// locate is a command although it changes nothing, so that a repeated request finds the link by its old code.
func locate(tx *fsm.Tx, a *pb.Address) (*pb.Outcome, error) {
	return withLink(tx, a, func(l *pb.Link) (*pb.Outcome, error) { return outcome(l, tx.Now()), nil })
}

// claim stores a pointer. If the code has another pointer, it returns that one.
func claim(tx *fsm.Tx, q *pb.Claim) (*pb.Outcome, error) {
	key := codeKey(q.Pointer.Ref.Domain, q.Code)
	switch old, err := links.Get(tx, key); {
	case err != nil:
		return nil, err
	case old == nil:
	case pointerOf(old) == nil:
		return nil, ErrTaken(q.Code)
	case proto.Equal(pointerOf(old), q.Pointer):
		return &pb.Outcome{}, nil
	default:
		return &pb.Outcome{Pointer: pointerOf(old)}, nil
	}

	if err := vacate(tx, key); err != nil {
		return nil, err
	}

	links.Put(tx, key, &pb.Link{Private: &pb.Private{Pointer: q.Pointer}})
	return &pb.Outcome{}, nil
}

// rename gives l the alias of an edit, if the edit has one.
func rename(l *pb.Link, q *pb.Edit) error {
	if q.Update.Alias == nil {
		return nil
	}
	if l.TakedownReason != "" { // its code would be free for a new link to the same target
		return fsm.Errorf(fsm.Conflict, "cannot rename %+q: it is taken down", l.ShortCode)
	}
	if l.Private.Epoch != q.Epoch {
		return fsm.Errorf(fsm.Conflict, "cannot rename %+q: another request renamed it or asked for the same code; try again", l.ShortCode)
	}

	l.Private.FirstCode = RefOf(l).FirstCode
	l.Private.Epoch++
	l.ShortCode = *q.Update.Alias
	return nil
}

// fence returns the link if it has the code of a pointer. Otherwise, it makes sure that the pointer never takes effect.
func fence(tx *fsm.Tx, q *pb.Claim) (*pb.Outcome, error) {
	switch old, err := byRef(tx, q.Pointer.Ref); {
	case err != nil || old == nil || gone(old, tx.Now()):
		return &pb.Outcome{}, err
	case old.ShortCode == q.Code:
		return outcome(old, tx.Now()), nil
	case old.Private.GetEpoch() != q.Pointer.Epoch:
		return &pb.Outcome{}, nil
	default:
		l := editable(old)
		l.Private.Epoch++
		if err := changed(tx, old); err != nil {
			return nil, err
		}
		links.Put(tx, rowKey(l), l)
		return &pb.Outcome{}, reindex(tx, old, l)
	}
}

// release deletes a pointer that was fenced, if it is still there.
func release(tx *fsm.Tx, q *pb.Claim) (*pb.Outcome, error) {
	key := codeKey(q.Pointer.Ref.Domain, q.Code)
	row, err := links.Get(tx, key)
	if err == nil && proto.Equal(pointerOf(row), q.Pointer) {
		links.Delete(tx, key)
	}
	return &pb.Outcome{}, err
}
