// Package corpus holds the phrases of an index in memory, organized like an LSM tree. Changes go into a small segment with its own
// trees, and hide the phrases that they replace. Segments of similar size are merged, so there are only a few.
package corpus

import (
	"maps"
	"slices"
	"sync/atomic"
)

// layer is a segment plus a bitmap of its hidden phrases: those that later changes have replaced or deleted.
type layer struct {
	*segment
	// hidden has a bit for each phrase, or is nil. Views share it.
	hidden []uint64
	live   int
	// bannedBy is the Bans.Version under which all of the layer's phrases are banned, or 0.
	bannedBy uint64
}

// Bans describes the phrases that searches must not return.
type Bans struct {
	// Version identifies the set of bans: equal sets have equal versions. It is 0 if nothing is banned.
	Version uint64
	Has     func(text, form string) bool
}

func newLayer(phrases []Phrase, hasSounds bool) layer {
	return layer{segment: newSegment(phrases, hasSounds), live: len(phrases)}
}

func (l *layer) isHidden(id int) bool { return l.hidden != nil && l.hidden[id/64]>>(id%64)&1 == 1 }

// hide marks the phrases with the given normal forms as superseded. It copies the bitmap before writing, because views share it.
func (l *layer) hide(forms []string) {
	isShared := true
	for _, form := range forms {
		id, found := l.find(form)
		if !found || l.isHidden(id) {
			continue
		}

		if isShared {
			own := make([]uint64, len(l.records)/64+1)
			copy(own, l.hidden)
			l.hidden = own
			isShared = false
		}

		l.hidden[id/64] |= 1 << (id % 64)
		l.live--
	}
}

// Corpus is a mutable set of phrases. It is not safe for concurrent use, but its views are.
type Corpus struct {
	// Bans is used by merges to move banned phrases into separate segments, which searches skip.
	Bans Bans

	hasSounds bool
	// needsMerge is set by a search that has passed over many hidden or banned phrases.
	needsMerge atomic.Bool
	// layers is ordered oldest first. The first c.frozen layers belong to the Merge in progress.
	layers []layer
	frozen int
}

// New returns a corpus of phrases, which must have distinct normal forms. It reorders the slice.
func New(phrases []Phrase, hasSounds bool) *Corpus {
	return &Corpus{hasSounds: hasSounds, layers: []layer{newLayer(phrases, hasSounds)}}
}

// View returns a snapshot of the corpus.
func (c *Corpus) View() *View { return &View{slices.Clone(c.layers), c.Bans.Version, &c.needsMerge} }

// Bytes returns the memory usage of the corpus.
func (c *Corpus) Bytes() (size int) {
	for _, l := range c.layers {
		size += l.bytes()
	}
	return size
}

// maxInlineMerge is the number of phrases that can be merged inline without a noticeable delay.
const maxInlineMerge = 4096

// Apply adds, replaces and deletes phrases, in order.
func (c *Corpus) Apply(changes []Phrase) {
	latest := make(map[string]Phrase, len(changes))
	for _, p := range changes {
		latest[p.Normalized] = p
	}

	forms := slices.Collect(maps.Keys(latest))
	for i := range c.layers {
		c.layers[i].hide(forms)
	}

	if added := slices.DeleteFunc(slices.Collect(maps.Values(latest)), func(p Phrase) bool { return p.Text == "" }); len(added) > 0 {
		c.layers = append(c.layers, newLayer(added, c.hasSounds))
	}
	if from := c.mergeStart(maxInlineMerge); from < len(c.layers) {
		c.layers = slices.Replace(c.layers, from, len(c.layers), mergeLayers(c.layers[from:], c.hasSounds, c.Bans)...)
	}
}

// mergeStart returns the index of the first layer to merge, such that the merge covers at most maxPhrases phrases. It returns
// len(c.layers) if no merge is due.
func (c *Corpus) mergeStart(maxPhrases int) int {
	const ratio = 4
	from := len(c.layers)
	live := 0
	for i := len(c.layers) - 1; i >= c.frozen && live+c.layers[i].live <= maxPhrases; i-- {
		l := &c.layers[i]
		isSmall := i < len(c.layers)-1 && l.live <= ratio*live
		if l.bannedBy != 0 && from != i+1 { // a merge would only put these banned phrases into their own layer again
			isSmall = false
		}

		if isMostlyHidden := l.live < (len(l.records)+1)/2; isMostlyHidden || isSmall {
			from = i
		}
		live += l.live
	}

	return from
}

// mergeLayers merges layers into a layer of banned phrases, if there are any, and a layer of the others.
func mergeLayers(layers []layer, hasSounds bool, bans Bans) (result []layer) {
	var banned, others []Phrase
	for _, l := range layers {
		others = slices.Grow(others, l.live)
		for id := range l.records {
			switch p := l.phrase(id); {
			case l.isHidden(id):
			case bans.Version != 0 && bans.Has(p.Text, p.Normalized):
				banned = append(banned, p)
			default:
				others = append(others, p)
			}
		}
	}

	if len(banned) > 0 {
		result = append(result, newLayer(banned, hasSounds))
		result[0].bannedBy = bans.Version
	}
	return append(result, newLayer(others, hasSounds))
}

// Merge is a merge of large segments, which takes seconds.
type Merge struct {
	from      int
	sources   []layer
	hasSounds bool
	bans      Bans
	result    []layer
}

// BeginMerge starts a merge, or returns nil if none is due or one is already in progress. If it returns a Merge, the caller must call
// Run and then EndMerge.
func (c *Corpus) BeginMerge() *Merge {
	from := c.mergeStart(1 << 31)
	if c.needsMerge.Load() {
		from = 0
	}
	if c.frozen > 0 || from == len(c.layers) {
		return nil
	}

	c.frozen = len(c.layers)
	return &Merge{from: from, sources: slices.Clone(c.layers[from:]), hasSounds: c.hasSounds, bans: c.Bans}
}

// Run performs the merge. It may run concurrently with changes to the corpus.
func (m *Merge) Run() { m.result = mergeLayers(m.sources, m.hasSounds, m.bans) }

// EndMerge replaces the source segments of m with its result, and hides the phrases that changed while m ran.
func (c *Corpus) EndMerge(m *Merge) {
	var changed []string
	for i, before := range m.sources {
		current := &c.layers[m.from+i]
		for id := 0; current.live < before.live && id < len(current.records); id++ {
			if current.isHidden(id) && !before.isHidden(id) {
				changed = append(changed, current.phrase(id).Normalized)
			}
		}
	}

	for i := range m.result {
		m.result[i].hide(changed)
	}

	c.layers = slices.Replace(c.layers, m.from, c.frozen, m.result...)
	c.frozen = 0
	c.needsMerge.Store(false)
}
