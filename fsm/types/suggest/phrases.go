package suggest

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/internal/inject"
)

// partitionUpdate holds the state of one command while it modifies a partition.
type partitionUpdate struct {
	tx     *fsm.Tx
	id     string
	totals *state.Partition
	stats  *state.Stats
	page   state.Changes
}

// beginUpdate loads a partition's totals and statistics for modification. It fails if the index was deleted.
func beginUpdate(tx *fsm.Tx, partition []byte) (*partitionUpdate, error) {
	totals, totalsErr := partitions.GetNoCopy(tx, string(partition))
	s, statsErr := stats.GetNoCopy(tx, string(partition))
	if err := cmp.Or(totalsErr, statsErr); err != nil {
		return nil, err
	}
	if totals.GetDroppedUntil() != 0 {
		return nil, fsm.Errorf(fsm.NotFound, "the index was deleted")
	}
	return &partitionUpdate{tx: tx, id: string(partition), totals: cmp.Or(totals, &state.Partition{}), stats: cmp.Or(s, &state.Stats{})}, nil
}

// targetPageBytes is the size in bytes at which finish starts a new page of the change log.
const targetPageBytes = 100 << 10

// finish stores the partition's totals, and appends any changed phrases to the partition's change log.
func (c *partitionUpdate) finish() error {
	partitions.PutNoCopy(c.tx, c.id, c.totals)
	stats.PutNoCopy(c.tx, c.id, c.stats)
	if len(c.page.Phrases) == 0 {
		return nil
	}

	for rest := c.page.Phrases; len(rest) > 0; {
		count := 0
		for size := 0; count < len(rest) && size < targetPageBytes; count++ {
			size += rest[count].SizeVT()
		}

		page, err := (&state.Changes{Phrases: rest[:count]}).MarshalVT()
		if err == nil {
			err = pages.Append(c.tx, []byte(c.id), page)
		}
		if err != nil {
			return err
		}
		rest = rest[count:]
	}

	if c.totals.TrimAt != 0 {
		return nil
	}
	return scheduleTrim(c.tx, c.id, c.totals)
}

// publish stores a phrase with its current decayed search counts, and queues it for the change log that nodes follow.
func (c *partitionUpdate) publish(e *state.Entry, p *state.Phrase) {
	e.Published = &state.Phrase{Normal: p.Normal, Text: p.Text, Category: p.Category, Aliases: p.Aliases, Slow: plus(e.Imported, e.Slow), Fast: trendOf(e.Fast)}
	published.PutNoCopy(c.tx, c.id+p.Normal, e)
	c.page.Phrases = append(c.page.Phrases, e.Published)
}

// deleteCandidate deletes the row of a candidate phrase and returns its counts, or nil if there is no such row.
func (c *partitionUpdate) deleteCandidate(hash []byte) (*state.Entry, error) {
	e, err := learning.GetNoCopy(c.tx, c.id+string(hash))
	if e == nil {
		return nil, err
	}

	learning.Delete(c.tx, c.id+string(hash))
	c.totals.Learning--
	return &state.Entry{Slow: e.Slow, Fast: e.Fast, Counts: e.Counts}, nil
}

// put imports phrases. It stores none of them if they would raise the partition's memory cost above req.MaxCost.
func put(tx *fsm.Tx, req *state.Put) (*state.Stored, error) {
	c, err := beginUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	entries := make([]*state.Entry, len(req.Imports))
	cost := c.totals.Cost
	for i, imp := range req.Imports {
		if entries[i], err = published.GetNoCopy(tx, c.id+imp.Phrase.Normal); err != nil {
			return nil, err
		}
		cost += int64(imp.Cost) - int64(entries[i].GetCost())
	}

	if cost > max(req.MaxCost, c.totals.Cost) {
		return &state.Stored{RefusedCost: cost}, nil
	}

	c.totals.Cost = cost
	for i, imp := range req.Imports {
		if err := c.replace(entries[i], imp); err != nil {
			return nil, err
		}
	}
	return &state.Stored{}, c.finish()
}

// replace imports a phrase. e is its existing row, or nil.
func (c *partitionUpdate) replace(e *state.Entry, imp *state.Import) (err error) {
	if e == nil {
		if e, err = c.deleteCandidate(imp.Hash); err != nil {
			return err
		}
		e = cmp.Or(e, &state.Entry{})
		c.totals.Phrases++
	}

	old, p, imported := e.Published, imp.Phrase, WeightAt(imp.Weight, c.tx.Now(), PopularityHalfLife)
	hasSameTexts := old.GetText() == p.Text && old.GetCategory() == p.Category && slices.Equal(old.GetAliases(), p.Aliases)
	if hasSameTexts && e.Weight == imp.Weight && e.Cost == imp.Cost && !hasGrown(imported, e.Imported) {
		return nil
	}

	e.Cost = imp.Cost
	e.Weight = imp.Weight
	e.Imported = imported
	e.Until = 0
	c.publish(e, p)
	c.updateTop(e)
	return nil
}

func deletePhrases(tx *fsm.Tx, req *state.Delete) (*state.Empty, error) {
	c, err := beginUpdate(tx, req.Partition)
	if err != nil {
		return nil, err
	}

	for _, ref := range req.Phrases {
		_, learnErr := c.deleteCandidate(ref.Hash)
		e, err := published.GetNoCopy(tx, c.id+ref.Normal)
		if err := cmp.Or(err, learnErr); err != nil {
			return nil, err
		}
		if e != nil {
			c.remove(e)
		}
	}

	return &state.Empty{}, c.finish()
}

// remove deletes a published phrase.
func (c *partitionUpdate) remove(e *state.Entry) {
	normal := e.Published.Normal
	published.Delete(c.tx, c.id+normal)
	c.totals.Phrases--
	c.totals.Cost -= int64(e.Cost)
	c.stats.Top = slices.DeleteFunc(c.stats.Top, func(t *state.Top) bool { return t.Normal == normal })

	if !inject.On(inject.SilentDeletion) {
		c.page.Phrases = append(c.page.Phrases, &state.Phrase{Normal: normal})
	}
}
