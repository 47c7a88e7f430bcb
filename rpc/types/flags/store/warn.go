package store

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

func (d *draft) warnf(format string, args ...any) {
	d.warnings = append(d.warnings, fmt.Sprintf(format, args...))
}

// warnOfEffects adds warnings about surprising effects of the draft, for example that some clients will not get the new definitions.
// next is the set after the write.
func (d *draft) warnOfEffects(next *eval.Set) {
	var killed, leftOut []eval.Name
	for _, item := range d.written {
		if item.Killed != "" {
			killed = append(killed, item.Name)
		}
		for _, warning := range item.Warnings() {
			d.warnf("%s: %s", item.Name, warning)
		}
	}

	if len(killed) > 0 {
		d.warnf("clients get no new definition until the kill is lifted: %s", formatNames(killed))
	}
	if from, to := splitOf(d.base), splitOf(next); countItems(d.base) > 0 && cmp.Or(from, eval.CurrentSplit) != cmp.Or(to, eval.CurrentSplit) {
		d.warnf("the split of %s changes to %s, which can move many clients to other variants", d.commit.Set, to)
	}

	// Warn about affected flags that must be omitted from the document that flagd.sync serves.
	keys := d.affectedKeys()
	for _, key := range next.OmittedByFlagd(slices.Compact(slices.Sorted(slices.Values(keys)))) {
		leftOut = append(leftOut, eval.Name{Kind: eval.Flag, Key: key})
	}

	if len(leftOut) == 0 {
		return
	}

	advice := "use their resolver rpc"
	if splitOf(next) == eval.OlderSplit {
		advice += ", or the split " + eval.OlderSplitEverywhere
	}

	d.warnf("flagd's in-process providers would compute other results, so they do not get these; %s: %s", advice, formatNames(leftOut))
}

// warnOfSkippedSteps warns if a flag gets a rollout whose ramp began in the past, for example in another environment, so that the
// percentage jumps.
func (d *draft) warnOfSkippedSteps(now time.Time) {
	const minJump = 1 // percentage points; a linear ramp that has only just begun is no surprise
	for _, item := range d.written {
		start, first := item.RolloutStart()
		current := item.RolloutPercent(now)

		before := first
		if old := d.base.Get(item.Name); old != nil {
			before = max(before, old.RolloutPercent(now))
			if oldStart, _ := old.RolloutStart(); oldStart.Equal(start) { // a change to a ramp that is under way here
				continue
			}
		}

		if current >= before+minJump {
			d.warnf("%s: its rollout began at %s, so %s gets %g%% at once; move the steps to the future to ramp up from %g%%",
				item.Name, start.UTC().Format(time.RFC3339), d.commit.Set, current, first)
		}
	}
}

// warnOfDifferences warns if a flag that is promoted from source will behave differently in the draft's set.
func (d *draft) warnOfDifferences(source *eval.Set, from ID, flag *eval.Item) {
	if countItems(d.base) == 0 {
		d.warnf("this creates the environment %s; if its name is a mistake, delete that set", d.commit.Set)
	}
	if inTarget, inSource := cmp.Or(splitOf(d.base), eval.CurrentSplit), cmp.Or(splitOf(source), eval.CurrentSplit); inTarget != inSource && countItems(d.base) > 0 {
		d.warnf("%s has the split %s and %s has %s, so the same client can get different variants", from, inSource, d.commit.Set, inTarget)
	}

	differing := slices.SortedFunc(maps.Keys(source.WithDependencies(flag.Uses()...)), func(a, b eval.Name) int { return cmp.Compare(storedName(a), storedName(b)) })
	differing = slices.DeleteFunc(differing, func(name eval.Name) bool {
		inTarget := d.base.Get(name)
		inSource := source.Get(name)
		return inTarget != nil && inTarget.JSON == inSource.JSON && inTarget.Killed == inSource.Killed
	})
	if len(differing) > 0 {
		d.warnf("%s uses what differs between %s and %s: %s", flag.Name, from, d.commit.Set, formatNames(differing))
	}
}
