package links

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
)

// maxBackfill is the number of rows that one backfill command examines.
const maxBackfill = 1000

// backfill does one batch of the index maintenance that a scan needs before it can return results. If req.Term is set, it
// continues the recount of that index term. Otherwise it adds the next batch of inherited links to the index.
func backfill(tx *fsm.Tx, req *pb.Backfill) (*pb.Head, error) {
	if len(req.Term) > 0 {
		return &pb.Head{}, repairCount(tx, string(req.Term), maxCountedInBackfill)
	}

	head, err := readHead(tx)
	if err != nil || !head.Backfill {
		return head, err
	}

	var page []*pb.Link
	err = rows.Each(tx, string(head.IndexedTo), func(key string, l *pb.Link) bool {
		page = append(page, l)
		head.IndexedTo = []byte(key)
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
		head.Backfill = false
		head.IndexedTo = nil
	}

	heads.Put(tx, "", head)
	return head, nil
}
