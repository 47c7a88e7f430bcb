package links

import (
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// ChangesKept is the number of changes that a shard remembers for nodes that have its links in memory.
const ChangesKept = 1024

var changes = message.Table[pb.Address, *pb.Address]{Prefix: prefixChange}

func changeKey(revision uint64) string { return strconv.FormatUint(revision%ChangesKept, 36) }

// changed records that copies of a link are out of date.
func changed(tx *fsm.Tx, l *pb.Link) error {
	head, err := changeHead(tx, func(h *pb.Head) { h.Revision++ })
	if err == nil {
		changes.Put(tx, changeKey(head.Revision), &pb.Address{Domain: l.Domain, Code: l.ShortCode})
	}
	return err
}

func changesSince(v *fsm.View, q *pb.ChangesQuery) (*pb.Changes, error) {
	head, err := heads.Get(v, "")
	if err != nil {
		return nil, err
	}

	r := &pb.Changes{Revision: head.GetRevision()}
	if r.Lost = q.Since > r.Revision || r.Revision-q.Since > ChangesKept; r.Lost {
		return r, nil
	}

	for revision := q.Since + 1; revision <= r.Revision; revision++ {
		a, err := changes.Get(v, changeKey(revision))
		if err != nil {
			return nil, err
		}
		r.Changed = append(r.Changed, a)
	}
	return r, nil
}
