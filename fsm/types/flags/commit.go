package flags

import (
	"cmp"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
)

// pendingCommit is a commit that is being applied, together with the rows that it has read.
type pendingCommit struct {
	*pb.Commit
	tx      *fsm.Tx
	allSets *pb.CatalogRow // totals over all flag sets
	set     *pb.SetRow
	before  []*pb.Version // the current version of each edited item; nil for a new item
}

// commit implements OpCommit. A conflict is not an error: the result has Stale set, and the node validates the write again.
func commit(tx *fsm.Tx, req *pb.Commit) (*pb.Receipt, error) {
	p := &pendingCommit{Commit: req, tx: tx}
	if err := p.read(); err != nil {
		return nil, err
	}

	receipt, err := p.execute()
	if err != nil {
		return nil, err
	}

	for i := range req.Chunks {
		chunks.Delete(tx, chunkKey(req.Upload, i))
	}

	if p.set.Revision > 0 {
		sets.PutNoCopy(tx, req.Set, p.set)
	}

	totals.PutNoCopy(tx, "", p.allSets)
	return receipt, nil
}

// read loads the rows that the commit depends on, and its staged edits.
func (p *pendingCommit) read() (err error) {
	if p.allSets, err = Totals(p.tx); err != nil {
		return err
	}
	if p.set, err = Set(p.tx, p.Set); err != nil {
		return err
	}

	if p.Chunks > 0 {
		if err := p.assemble(); err != nil {
			return err
		}
	}

	p.before = make([]*pb.Version, len(p.Edits))
	for i, e := range p.Edits {
		if p.before[i], err = VersionAt(p.tx, p.Set, e.Item, Latest); err != nil {
			return err
		}

		// A kill-switch commit carries no definition, so the new version copies the item's current definition.
		if p.Isolation == pb.Isolation_ISOLATION_KILL {
			e.Definition = p.before[i].GetDefinition()
		}
	}

	return nil
}

// assemble reads the edits from staged chunks.
func (p *pendingCommit) assemble() error {
	var data []byte
	for i := range p.Chunks {
		c, err := chunks.GetNoCopy(p.tx, chunkKey(p.Upload, i))
		if err != nil {
			return err
		}
		if c == nil {
			return fsm.Errorf(fsm.Expired, "the change took too long and had no effect: try again")
		}
		data = append(data, c.Data...)
	}

	var staged pb.Commit
	if staged.UnmarshalVT(data) != nil {
		return fsm.Errorf(fsm.Invalid, "the staged change is malformed")
	}

	p.Edits = staged.Edits
	p.allSets.StagedBytes -= int64(len(data))
	return nil
}

// execute applies the commit, unless it is a duplicate or conflicts with another write.
func (p *pendingCommit) execute() (*pb.Receipt, error) {
	// A retry returns the result of the original request.
	original, err := receipts.Get(p.tx, keyIn(p.Set, p.Request))
	if err != nil {
		p.releaseReservation()
		return original, err
	}
	if original != nil {
		p.releaseReservation()
		return original, nil
	}

	parent, err := Set(p.tx, p.Parent)
	if err != nil {
		return nil, err
	}

	now := int64(p.tx.Now())
	receipt := &pb.Receipt{Revision: p.Base, Edits: uint32(len(p.Edits)), Refusal: p.Refusal}
	reservedByOther := p.set.WriterUntil > now && p.set.Writer != p.Writer

	switch {
	case len(p.Edits) == 0:
	// The commit only stores an idempotency record or releases a reservation.
	case reservedByOther && p.Isolation != pb.Isolation_ISOLATION_KILL:
		return &pb.Receipt{Stale: true}, nil
	case p.isStale() || parent.Revision != p.ParentRevision:
		// Reserve the set for this writer's next attempt. Otherwise faster writers could starve a slow one.
		if p.Writer != 0 {
			p.set.Writer = p.Writer
			p.set.WriterUntil = now + reservationTTL
		}
		return &pb.Receipt{Stale: true}, nil
	default:
		if err := p.chargeCapacity(); err != nil {
			return nil, err
		}
		if err := p.write(); err != nil {
			return nil, err
		}
		receipt.Revision = p.set.Revision
	}

	p.releaseReservation()
	receipt.Sequence = p.allSets.Sequence
	if p.Request != "" {
		receipt.Until = now + fsm.MaxRetention
		receipts.Put(p.tx, keyIn(p.Set, p.Request), receipt)
	}
	return receipt, nil
}

// releaseReservation releases the reservation of the set, if this writer holds it.
func (p *pendingCommit) releaseReservation() {
	if p.set.Writer == p.Writer {
		p.set.Writer = 0
		p.set.WriterUntil = 0
	}
}

// isStale reports whether a conflicting write was committed after the base revision. A write to an item that this commit edits
// always conflicts. So does any deletion whose tombstone has expired, because it is no longer known which item was deleted.
// With ISOLATION_ITEMS, any ISOLATION_SET commit also conflicts (SetRow.Barrier is the revision of the last one). With
// ISOLATION_SET, every commit to the set conflicts.
func (p *pendingCommit) isStale() bool {
	newest := p.set.Forgotten
	switch p.Isolation {
	case pb.Isolation_ISOLATION_SET:
		newest = p.set.Revision
	case pb.Isolation_ISOLATION_ITEMS:
		newest = max(newest, p.set.Barrier)
	}

	for _, v := range p.before {
		newest = max(newest, v.GetRevision())
	}
	return newest > p.Base
}

// chargeCapacity checks the commit against the cluster's capacity limits and adds its usage to the totals. Only growth is
// rejected, so kills and deletions still work when the cluster is full.
func (p *pendingCommit) chargeCapacity() error {
	var count, bytes int64
	for i, e := range p.Edits {
		before := len(p.before[i].GetDefinition())
		after := len(e.Definition)
		count += int64(min(after, 1) - min(before, 1)) // +1 for a creation, -1 for a deletion
		bytes += int64(after - before)
	}

	used := p.allSets.Used
	limit := p.Capacity
	isNew := p.set.Revision == 0 || p.set.Retired
	switch {
	case p.set.Revision == Latest-1:
		return fsm.Errorf(fsm.Exhausted, "the flag set has used all its revisions: move its flags to another environment")
	case isNew && used.Sets >= limit.GetSets():
		return fsm.Errorf(fsm.Exhausted, "the cluster has %d flag sets, which is the maximum: use an existing project and environment", used.Sets)
	case count > 0 && used.Items+count > limit.GetItems():
		return fsm.Errorf(fsm.Exhausted, "the cluster would have more than %d flags and segments: delete some", limit.GetItems())
	case bytes > 0 && used.Bytes+bytes > limit.GetBytes():
		return fsm.Errorf(fsm.Exhausted, "the flags and segments of the cluster would have more than %d bytes: delete some", limit.GetBytes())
	case used.HistoryBytes > limit.GetHistoryBytes() && p.grows():
		return fsm.Errorf(fsm.Exhausted, "the history of flags and segments has more than %d bytes: delete some, which are then forgotten after a day", limit.GetHistoryBytes())
	}

	if isNew {
		p.set.Retired = false
		used.Sets++
	}

	used.Items += count
	used.Bytes += bytes
	return nil
}

// grows reports whether any item gets larger.
func (p *pendingCommit) grows() bool {
	for i, e := range p.Edits {
		if len(e.Definition) > len(p.before[i].GetDefinition()) {
			return true
		}
	}
	return false
}

// write stores the edits as the next revision of the set.
func (p *pendingCommit) write() error {
	// Move the set to the end of the sequence index, where ChangedSets finds it.
	p.tx.Delete(sequenceKey(p.set.Sequence))
	p.allSets.Sequence++
	p.set.Sequence = p.allSets.Sequence
	p.tx.Set(sequenceKey(p.set.Sequence), []byte(p.Set))

	p.set.Revision++
	if p.Isolation == pb.Isolation_ISOLATION_SET {
		p.set.Barrier = p.set.Revision
	}

	// Once the history has reached half of its cap, keep fewer versions, so that it shrinks long before writes are rejected.
	keepVersions := maxVersions
	ttl := int64(tombstoneTTL)
	if p.allSets.Used.HistoryBytes > p.Capacity.GetHistoryBytes()/2 {
		keepVersions = minVersions
		if p.tx.Level() >= fsm.FairShareLevel {
			ttl = shortTombstoneTTL
		}
	}

	now := int64(p.tx.Now())
	for i, e := range p.Edits {
		key := keyIn(p.Set, e.Item)
		row, err := items.GetNoCopy(p.tx, key)
		if err != nil {
			return err
		}

		row = cmp.Or(row, &pb.ItemRow{})
		v := &pb.Version{
			Revision: p.set.Revision, Definition: e.Definition, KilledVariant: e.KilledVariant,
			Action: e.Action, Actor: p.Actor, Reason: p.Reason, Created: now, Updated: now,
		}

		if p.before[i].GetDefinition() != "" {
			v.Created = p.before[i].Created
		}

		size := len(key) + v.SizeVT()
		row.Revisions = append(row.Revisions, v.Revision)
		row.Sizes = append(row.Sizes, uint32(size))

		// A version without a definition is a tombstone. The item expires unless it is written again.
		row.Until = 0
		if e.Definition == "" {
			row.Until = now + ttl
			p.tx.ExpireAt(fullKey(items.Prefix, key), fsm.Time(row.Until))
		}

		addHistoryBytes(p.tx, p.allSets, p.set, int64(size)-trimVersions(p.tx, p.Set, e.Item, row, keepVersions))
		versions.PutNoCopy(p.tx, versionKey(p.Set, v.Revision, e.Item), v)
		items.PutNoCopy(p.tx, key, row)
	}

	return nil
}
