package flags

import (
	"fmt"
	"log/slog"
	"slices"
	"time"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

var errNoRules = fmt.Errorf("%w: no node has sent the flags yet", conn.ErrUnavailable)

// rules is everything that an evaluation reads. It is immutable once it is published.
type rules struct {
	Status
	set           *eval.Set
	dependsOnTime bool   // the set has rules that depend on the time
	fromCluster   bool   // the set came from a cluster, not from a file
	clusterID     string // ID of that cluster

	shardTime    time.Time // shard time in the last update
	receivedAt   time.Time // local time at which that update arrived
	minShardTime time.Time // lower bound for now(): the latest time that evaluations may have seen before that update

	clock *timeskip.Clock // nil unless a test skips time
}

// maxMessageDelay is the largest step back in shard time that is attributed to a delayed message. A larger step means that a node's
// clock was ahead, so the client accepts it as a correction.
const maxMessageDelay = time.Minute

// now estimates the current shard time. A delayed message never moves the estimate backwards, because that could undo a stage of a
// scheduled rollout.
func (r *rules) now() time.Time {
	if !r.fromCluster {
		return time.Now()
	}
	if r.clock != nil { // the nodes read the same clock, and an update would report a skip too late
		return r.clock.Now()
	}
	if now := r.shardTime.Add(time.Since(r.receivedAt)); now.After(r.minShardTime) {
		return now
	}
	return r.minShardTime
}

// apply applies a complete update. It rejects an update that would skip changes or go back to an older revision.
func (f *Set) apply(u *flagspb.Update) error {
	received := time.Now()
	f.publishMu.Lock()
	defer f.publishMu.Unlock()

	old := f.latest()
	if old.fromCluster && clusterid.Replaces(old.clusterID, u.ClusterId) {
		return fmt.Errorf("the node belongs to cluster %s, which was recovered without it", u.ClusterId)
	}

	// Revisions are comparable only within one cluster.
	sameCluster := old.fromCluster && old.clusterID == u.ClusterId
	var currentRevision uint32
	if sameCluster {
		currentRevision = old.Revision
	}

	goesBack := u.Revision < currentRevision
	leavesGap := !u.Snapshot && u.FromRevision != currentRevision
	if goesBack || leavesGap {
		return fmt.Errorf("the node sent revisions %d to %d, but the client has %d", u.FromRevision, u.Revision, currentRevision)
	}

	r := &rules{
		Status: Status{Ready: true, Revision: u.Revision}, set: old.set, dependsOnTime: old.dependsOnTime, fromCluster: true, clusterID: u.ClusterId,
		shardTime: time.UnixMilli(u.TimeMs), receivedAt: received,
	}
	if f.c != nil {
		r.clock = f.c.SkipClock()
	}

	if u.Isolated {
		r.Err = old.Err // a node without a leader may itself have stale rules
	}

	var changed []eval.Name
	if !sameCluster || u.Revision > currentRevision {
		r.set, changed = patch(old.set, u, u.Snapshot || !sameCluster)
		r.dependsOnTime = r.set.DependsOnTime()
	}

	switch before := old.now(); {
	case sameCluster && u.Isolated: // an isolated node may have no peers to check its clock against
		r.shardTime = old.shardTime
		r.receivedAt = old.receivedAt
		r.minShardTime = old.minShardTime
	case sameCluster && before.Sub(r.now()) <= maxMessageDelay:
		r.minShardTime = before
	}

	f.publish(r, changed)
	f.standby.Store(nil)
	return nil
}

// patch returns the set after an update, and the names of the changed items. If replace is true, items that are
// not in the update are removed.
func patch(set *eval.Set, u *flagspb.Update, replace bool) (*eval.Set, []eval.Name) {
	sent := make(map[eval.Name]*flagspb.Item, len(u.Items))
	for _, m := range u.Items {
		sent[eval.Name{Kind: eval.Kind(m.Kind), Key: m.Key}] = m
	}

	var put []*eval.Item
	var removed, changed []eval.Name
	for name, m := range sent {
		old := set.Get(name)
		if m.Definition == "" {
			removed = append(removed, name)
			continue
		}

		if old != nil && old.Revision == m.Revision && old.JSON == m.Definition && old.Killed == m.KilledVariant {
			continue
		}

		item, err := eval.Parse(name, []byte(m.Definition))
		if err != nil {
			// The definition may need a newer SDK. Keep the previous one, so that this flag's kill switch and all other changes still
			// apply.
			slog.Warn("holdfast: cannot read a flag definition, keeping the previous one; upgrade the SDK", "revision", m.Revision)
			if old == nil {
				continue
			}
			item = new(*old)
		}

		item.Revision = m.Revision
		item.Killed = m.KilledVariant
		put = append(put, item)
		changed = append(changed, name)
	}

	if replace {
		for _, item := range itemsOf(set) {
			if sent[item.Name] == nil {
				removed = append(removed, item.Name)
			}
		}
	}
	return set.With(u.Revision, put, removed), append(changed, removed...)
}

func itemsOf(set *eval.Set) []*eval.Item {
	return slices.Collect(set.Items(eval.Settings, eval.Segment, eval.Flag))
}

// publish replaces the rules and calls the observers. The caller holds f.publishMu.
func (f *Set) publish(r *rules, changed []eval.Name) {
	old := f.latest()
	f.mu.Lock()
	f.rules.Store(r)
	close(f.changed)
	f.changed = make(chan struct{})
	observers := f.observers
	f.mu.Unlock()

	unchanged := r.set == old.set && (r.Err == nil) == (old.Err == nil)
	if len(observers) == 0 || unchanged {
		return
	}

	affected := r.set.AffectedFlags(changed)
	slices.Sort(affected)
	u := Update{Status: r.Status, Previous: old.Status, Flags: slices.Compact(affected)}
	for _, observe := range observers {
		(*observe)(u)
	}
}
