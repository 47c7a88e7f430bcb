package links

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// The operations of feature level 1, where a link has only a code, a target and an expiry time, and there is no index.
// They are in old logs, and are used while a cluster has a member of that level.
const (
	OpCreate  = 1
	OpUpdate  = 2
	OpDelete  = 3
	OpResolve = 64
)

// atLevel1 reports whether a command must store exactly what feature level 1 stored. A new leader that has not learned
// the cluster's level yet can propose an entry of level 1 after entries of level 2, so the head decides too.
func atLevel1(tx *fsm.Tx) (bool, error) {
	head, err := heads.Get(tx, "")
	return head == nil && tx.Level() < 2, err
}

// findLevel1 returns the link with a code. The text of the error is stored, and must not change.
func findLevel1(r message.Reader, code string) (*pb.Link, error) {
	l, err := links.Get(r, code)
	if err == nil && (l == nil || pointerOf(l) != nil) {
		err = fsm.Errorf(fsm.NotFound, "no link %q", code)
	}
	return l, err
}

func createLevel1(tx *fsm.Tx, q *pb.CreateRequest) (*pb.Link, error) {
	taken, err := links.Get(tx, q.Alias)
	if err != nil {
		return nil, err
	}
	if taken != nil {
		return nil, ErrTaken(q.Alias)
	}
	now := timestamp(tx.Now())
	l := &pb.Link{ShortCode: q.Alias, LongUrl: q.LongUrl, CreatedAt: now, UpdatedAt: now, ExpiresAt: q.ExpiresAt}
	switch old, err := atLevel1(tx); {
	case err != nil:
		return nil, err
	case !old:
		out, err := add(tx, editable(l))
		return out.GetLink(), err
	}
	links.Put(tx, q.Alias, l)
	return outcome(l, tx.Now()).Link, nil
}

func resolveLevel1(v *fsm.View, q *pb.ResolveRequest) (*pb.Link, error) {
	l, err := findLevel1(v, q.ShortCode)
	if err != nil {
		return nil, err
	}
	return outcome(l, v.Now()).Link, nil
}

func updateLevel1(tx *fsm.Tx, q *pb.UpdateRequest) (*pb.Link, error) {
	before, err := findLevel1(tx, q.ShortCode)
	if err != nil {
		return nil, err
	}
	l := editable(before)
	update(l, q)
	switch old, err := atLevel1(tx); {
	case err != nil:
		return nil, err
	case !old:
		out, err := replace(tx, before, l)
		return out.GetLink(), err
	}
	l.Private, l.UpdatedAt = nil, timestamp(tx.Now())
	links.Put(tx, q.ShortCode, l)
	return outcome(l, tx.Now()).Link, nil
}

func deleteLevel1(tx *fsm.Tx, q *pb.DeleteRequest) (*pb.DeleteResponse, error) {
	l, err := findLevel1(tx, q.ShortCode)
	if err != nil {
		return nil, err
	}
	switch old, err := atLevel1(tx); {
	case err != nil:
		return nil, err
	case !old:
		return &pb.DeleteResponse{}, drop(tx, l)
	}
	links.Delete(tx, q.ShortCode)
	return &pb.DeleteResponse{}, nil
}

// maxBackfill is the number of rows that one backfill examines.
const maxBackfill = 1000

// backfill adds the next links of feature level 1 to the index, or counts the next links of a term.
func backfill(tx *fsm.Tx, q *pb.Backfill) (*pb.Head, error) {
	if len(q.Term) > 0 {
		return &pb.Head{}, repairCount(tx, string(q.Term), maxCountedInBackfill)
	}
	head, err := readHead(tx)
	if err != nil || !head.Backfill {
		return head, err
	}
	var page []*pb.Link
	err = rows.Each(tx, string(head.IndexedTo), func(key string, l *pb.Link) bool {
		page, head.IndexedTo = append(page, l), []byte(key)
		return len(page) < maxBackfill
	})
	if err != nil {
		return nil, err
	}
	for _, old := range page {
		if old.Private == nil {
			l := editable(old)
			links.Put(tx, rowKey(l), l)
			if err := reindex(tx, old, l); err != nil {
				return nil, err
			}
		}
	}
	if len(page) < maxBackfill {
		head.Backfill, head.IndexedTo = false, nil
	}
	heads.Put(tx, "", head)
	return head, nil
}
