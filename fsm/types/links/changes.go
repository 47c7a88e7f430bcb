package links

import (
	"strconv"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// ChangesKept is the size of the ring buffer of changes, which nodes poll to validate their caches (rpc/types/links/cache).
const ChangesKept = 1024

var changes = message.Table[pb.Address, *pb.Address]{Prefix: prefixChange}

// changeKey returns the key of a revision's entry in the ring buffer.
func changeKey(revision uint64) string { return strconv.FormatUint(revision%ChangesKept, 36) }

// recordChange advances the shard's revision and records that cached copies of l are stale.
func recordChange(tx *fsm.Tx, l *pb.Link) error {
	head, err := changeHead(tx, func(h *pb.Head) { h.Revision++ })
	if err != nil {
		return err
	}

	changes.Put(tx, changeKey(head.Revision), &pb.Address{Domain: l.Domain, Code: l.ShortCode})
	return nil
}

// changesSince lists the codes whose links have changed after a revision. It sets Lost if the ring buffer does not
// contain all changes since that revision.
func changesSince(v *fsm.View, req *pb.ChangesQuery) (*pb.Changes, error) {
	head, err := heads.Get(v, "")
	if err != nil {
		return nil, err
	}

	resp := &pb.Changes{Revision: head.GetRevision()}
	resp.Lost = req.Since > resp.Revision || resp.Revision-req.Since > ChangesKept
	if resp.Lost {
		return resp, nil
	}

	for revision := req.Since + 1; revision <= resp.Revision; revision++ {
		a, err := changes.Get(v, changeKey(revision))
		if err != nil {
			return nil, err
		}
		resp.Changed = append(resp.Changed, a)
	}
	return resp, nil
}
