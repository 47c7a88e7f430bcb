package activity

import (
	"errors"
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

// linkOverhead is the size in bytes of the keys of a link and of its row in devices.
const linkOverhead = 80

// partitionForUpdate returns the row of a partition for a command to modify. If the partition is new and the feature level allows, it
// enables tracking of stored bytes.
func partitionForUpdate(tx *fsm.Tx, partition []byte) (*state.Partition, error) {
	old, err := partitions.GetNoCopy(tx, string(partition))
	if err != nil {
		return nil, err
	}

	p, err := readOrNewPartition(tx, partition)
	if err == nil && old == nil && tx.Level() >= fsm.IsolationLevel {
		p.StoredBytes = new(int64(0))
	}
	return p, err
}

// addStoredBytes adds bytes, which may be negative, to p.StoredBytes. It does nothing for a partition that was created before
// stored bytes were tracked.
func addStoredBytes(p *state.Partition, bytes int64) {
	if p.StoredBytes != nil {
		p.StoredBytes = new(*p.StoredBytes + bytes)
	}
}

// linkBytes returns the number of bytes that a link contributes to StoredBytes, or 0 if l is nil.
func linkBytes(l *state.Link) int64 {
	if l == nil {
		return 0
	}
	return int64(l.SizeVT()) + linkOverhead
}

// deleteLink deletes the link of an anonymous id, if there is one.
func deleteLink(tx *fsm.Tx, partition string, p *state.Partition, anonymousHash string) error {
	l, err := links.GetNoCopy(tx, partition+anonymousHash)
	if l == nil {
		return err
	}

	addStoredBytes(p, -linkBytes(l))
	devices.Delete(tx, partition+string(l.UserHash)+anonymousHash)
	links.Delete(tx, partition+anonymousHash)
	return nil
}

// checkStoredBytes verifies that each partition's stored bytes equal the total size of its files and links.
func checkStoredBytes(v *fsm.View) error {
	sums := make(map[string]int64)
	filesErr := files.Each(v, "", func(key string, f *state.File) bool {
		sums[key[:pages.IDSize]] += int64(f.Bytes)
		return true
	})
	linksErr := links.Each(v, "", func(key string, l *state.Link) bool {
		sums[key[:pages.IDSize]] += linkBytes(l)
		return true
	})

	err := partitions.Walk(v, func(id string, p *state.Partition) error {
		if p.StoredBytes != nil && *p.StoredBytes != sums[id] {
			return fmt.Errorf("a partition counts %d stored bytes, but has %d", *p.StoredBytes, sums[id])
		}
		return nil
	})
	return errors.Join(filesErr, linksErr, err)
}
