package copies

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/corpus"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

const (
	// pollInterval is the pause between two refreshes, and catalogInterval the pause between two checks that the node's settings are
	// current.
	pollInterval, catalogInterval = 250 * time.Millisecond, 500 * time.Millisecond
	// A copy that is unused for idleAfter is then refreshed only once per idleAfter. A copy that is unused for evictAfter is evicted.
	idleAfter, evictAfter = time.Minute, 24 * time.Hour
	// largeIndexBytes is the memory size from which an index is considered large. The node builds trees for one large index at a time.
	largeIndexBytes = 16 << 20
)

// follower keeps the copy of one index current. It has one goroutine, and another one during a merge.
type follower struct {
	set *Set
	*entry
	next Copy

	// corpus is nil until the index is loaded. It includes all change log pages before cursors.
	corpus  *corpus.Corpus
	cursors Positions
	rising  rank.TrendTracker
	// rules is the snapshot of the ban, pin and boost rules from which compiled was built.
	rules     []serve.Setting[*pb.SuggestRule]
	compiled  *rank.Rules
	rulesCost int64
	// isChanged means that next.Rules is stale because phrases or rules have changed.
	isChanged bool

	merges sync.WaitGroup
	// merged receives the result of the merge in progress. It is replaced together with the corpus.
	merged chan *corpus.Merge
}

func (f *follower) run(ctx context.Context) {
	defer f.merges.Wait()
	defer f.publish(Copy{failure: errClosed})

	for {
		x, exists := f.set.indexes.Cached(f.index.Name())
		if ctx.Err() != nil || !exists || !f.isFor(x) || f.idleFor(time.Now()) > evictAfter {
			return
		}

		f.refresh(ctx)
		pause := pollInterval
		if f.next.isIdle = f.idleFor(time.Now()) > idleAfter; f.next.isIdle {
			pause = idleAfter
		}

		f.publish(f.next)
		f.beginMerge(ctx)

		select {
		case m := <-f.merged:
			f.corpus.EndMerge(m)
			f.isChanged = true // otherwise the rules would keep the corpus's old segments in memory
		case <-f.wake:
		case <-time.After(pause):
		case <-ctx.Done():
		}
	}
}

// refresh brings f.next up to date, or records the error.
func (f *follower) refresh(ctx context.Context) {
	f.next.attemptedGen = f.invalidations.Load()
	err := f.refreshPhrases(ctx)
	if _, isTooLarge := errors.AsType[tooLargeError](err); isTooLarge {
		f.corpus = nil
		f.merged = nil
		f.rising = rank.TrendTracker{}
		f.compiled = nil
		f.next.View = nil
		f.next.Trends = nil
		f.next.Rules = nil
	}

	if isInvalidated := f.next.attemptedGen > f.next.confirmedGen; err == nil && (isInvalidated || time.Since(f.next.catalogAt) >= catalogInterval) {
		err = f.confirmCatalog(ctx)
	}

	if f.corpus != nil {
		f.compileRules()
		f.corpus.Bans = f.compiled.AllBans()
		f.next.View, f.next.Trends = f.corpus.View(), f.rising.Trends(f.corpus.Bans, serve.Now(f.set.node))
		if f.isChanged {
			f.next.Rules = f.compiled.Resolve(f.next.View)
			f.isChanged = false
		}
	}

	if err != nil && f.next.failure == nil && ctx.Err() == nil {
		f.set.log.Warn("cannot refresh the copy of an index; will retry", "error", err)
	}

	switch f.next.failure = err; {
	case err == nil:
		f.next.confirmedGen = f.next.attemptedGen
	case !errors.As(err, new(tooLargeError)):
		f.next.failure = errStale
	}
}

func (f *follower) confirmCatalog(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	began := time.Now()
	err := f.set.indexes.CatchUp(ctx)
	if err == nil {
		f.next.catalogAt = began
	}
	return err
}

func (f *follower) compileRules() {
	current := f.set.indexes.RulesOf(f.index.Name())
	now := serve.Now(f.set.node)
	isSame := func(a, b serve.Setting[*pb.SuggestRule]) bool { return a.Revision == b.Revision && a.Name == b.Name }
	if f.compiled != nil && f.compiled.ValidAt(now) && slices.EqualFunc(current, f.rules, isSame) {
		return
	}

	f.rules, f.compiled, f.isChanged = current, Compile(current, now), true
	f.rulesCost = 0
	for _, rule := range current {
		f.rulesCost += index.RuleMemoryBytes(rule.Value)
	}
}

// Compile compiles the rules in settings that are in effect at now.
func Compile(settings []serve.Setting[*pb.SuggestRule], now time.Time) *rank.Rules {
	all := make([]*pb.SuggestRule, len(settings))
	for i, s := range settings {
		all[i] = s.Value
	}
	return rank.Compile(all, now)
}

func (f *follower) refreshPhrases(ctx context.Context) error {
	err := f.catchUp(ctx)
	if errors.Is(err, errGap) {
		if err = f.load(ctx); err == nil {
			err = f.catchUp(ctx)
		}
	}
	return err
}

// catchUp applies the new change log pages. It returns errGap if the index must be reloaded in full.
func (f *follower) catchUp(ctx context.Context) error {
	if f.corpus == nil {
		return errGap
	}

	began := time.Now()
	ends, err := f.fetchAndReserve(ctx)
	if err != nil {
		return err
	}

	changes, err := readChanges(ctx, f.set.node, f.index, f.cursors, ends)
	if err != nil {
		return err
	}

	if len(changes) > 0 {
		converted := make([]corpus.Phrase, len(changes))
		for i, p := range changes {
			converted[i] = rank.PhraseOf(p)
			f.rising.Record(p)
		}
		f.corpus.Apply(converted)
		f.isChanged = true
	}

	f.cursors = ends
	f.next.ConfirmedAt = began
	return nil
}

// fetchAndReserve returns the positions of all partitions, and reserves the memory for their phrases and the rules.
func (f *follower) fetchAndReserve(ctx context.Context) (Positions, error) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	ends, err := FetchPositions(ctx, f.set.node, f.index)
	if err != nil {
		return ends, err
	}
	return ends, f.set.reserve(f.entry, ends.MemoryBytes()+f.rulesCost)
}

// load reads all phrases. Some may already include changes after the cursors. That is harmless, because catchUp then replays those
// changes in order.
func (f *follower) load(ctx context.Context) error {
	starts, err := f.fetchAndReserve(ctx)
	if err != nil {
		return err
	}

	return f.set.limitBuild(ctx, starts.MemoryBytes(), func() error {
		var rising rank.TrendTracker
		phrases, err := readAll(ctx, f.set.node, f.index, starts, &rising)
		if err := cmp.Or(err, ctx.Err()); err != nil {
			return err
		}

		f.corpus, f.cursors, f.rising, f.merged = corpus.New(phrases, f.index.SupportsPhonetic()), starts, rising, make(chan *corpus.Merge, 1)
		f.isChanged = true
		f.set.loads.Inc()
		return nil
	})
}

func (f *follower) beginMerge(ctx context.Context) {
	if f.corpus == nil {
		return
	}

	m, done, cost := f.corpus.BeginMerge(), f.merged, f.cursors.MemoryBytes()
	if m == nil {
		return
	}

	f.merges.Go(func() {
		_ = f.set.limitBuild(ctx, cost, func() error { // it only fails when the copy is dropped
			m.Run()
			done <- m
			return nil
		})
	})
}

// limitBuild calls build, which builds the trees for an index that needs cost bytes of memory. Large builds run one at a time.
func (s *Set) limitBuild(ctx context.Context, cost int64, build func() error) error {
	if cost < largeIndexBytes {
		return build()
	}

	select {
	case s.buildSem <- struct{}{}:
		defer func() { <-s.buildSem }()
		return build()
	case <-ctx.Done():
		return ctx.Err()
	}
}
