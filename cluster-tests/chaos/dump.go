package chaos

import (
	"bufio"
	"bytes"
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// replicaLog is one node's Raft log for one shard, up to the last applied entry.
type replicaLog struct {
	shard   uint32
	node    string
	applied uint64
	entries []check.Entry
	// mayBeShort is set if the node had a legitimate reason to truncate the log.
	mayBeShort bool
}

// isComplete reports whether the log contains all applied entries, allowing for a truncated prefix if mayBeShort is set.
func (l *replicaLog) isComplete() bool {
	if !l.mayBeShort || len(l.entries) == 0 {
		return uint64(len(l.entries)) == l.applied
	}
	return uint64(len(l.entries)) == l.applied-l.entries[0].Index+1
}

// logTypes maps the names printed by holdfast debug log to entry types.
var logTypes = map[string]raft.LogType{
	"command": raft.LogCommand, "configuration": raft.LogConfiguration, "noop": raft.LogNoop, "barrier": raft.LogBarrier,
}

// stopTimeout is how long a node may take to stop.
const stopTimeout = 20 * time.Second

// dumpLogs stops the nodes and reads their Raft logs.
func (r *run) dumpLogs() (logs []*replicaLog) {
	_ = r.c.net.heal() // in case an earlier network fault was not undone
	for _, n := range r.c.Nodes {
		n.Resume()
		if n.disk != nil {
			_ = n.disk.thaw()
		}
	}

	var stopping sync.WaitGroup
	stopErrs := make([]error, len(r.c.Nodes))
	for i, n := range r.c.Nodes {
		stopping.Go(func() { stopErrs[i] = n.Stop(stopTimeout) })
	}
	stopping.Wait()

	for i, n := range r.c.Nodes {
		if stopErrs[i] != nil {
			r.violate("%v", stopErrs[i])
			n.Kill()
		}

		for shard := range uint32(r.c.opts.Shards + 1) {
			l, err := r.dump(n, shard)
			if err != nil {
				r.violate("log of shard %d of %s: %v", shard, n.Name, err)
				continue
			}
			logs = append(logs, l)
		}
	}

	return logs
}

// dump reads one log through the CLI, as an operator would.
func (r *run) dump(n *Node, shard uint32) (*replicaLog, error) {
	cmd := r.c.command("debug", "log", "--data", n.data, "--shard", fmt.Sprint(shard), "-o", "json")
	var stderr bytes.Buffer
	cmd.Stderr = &stderr
	out, err := cmd.Output()
	if err != nil {
		return nil, fmt.Errorf("%w: %s", err, stderr.String())
	}

	lines := json.NewDecoder(bytes.NewReader(out))
	var header struct{ Applied struct{ Index uint64 } }
	if err := lines.Decode(&header); err != nil {
		return nil, err
	}

	l := &replicaLog{shard: shard, node: n.Name, applied: header.Applied.Index, mayBeShort: n.shortLogs}
	for lines.More() {
		var e struct {
			Index, Term uint64
			Type        string
			Data        []byte
		}
		if err := lines.Decode(&e); err != nil {
			return nil, err
		}

		kind, known := logTypes[e.Type]
		if !known {
			return nil, fmt.Errorf("entry %d has type %q", e.Index, e.Type)
		}
		if e.Index <= l.applied { // later entries may not be committed
			l.entries = append(l.entries, check.Entry{Index: e.Index, Term: e.Term, Type: kind, Data: e.Data})
		}
	}

	l.entries = check.SetCommitTimes(l.entries, r.w.history.Start())
	return l, nil
}

// checkHistory compares the replicas' logs with each other, replays them against the history, and checks linearizability
// with porcupine. settled maps each shard to the log index that all its replicas had applied before shutdown.
func (r *run) checkHistory(res *Result, ops []history.Op, logs []*replicaLog, settled map[uint32]uint64) {
	violate := func(list []check.Violation) {
		for _, v := range list {
			r.violate("%v", v)
		}
	}

	byShard := make(map[uint32]map[string][]check.Entry)
	for _, l := range logs {
		// During shutdown, some replicas may apply more entries than others. A child shard's log starts after the split, or after
		// the snapshot that the replica received.
		child := int(l.shard) > r.plan.shards()
		logIsAcceptable := child || r.plan.ShortLogs || l.isComplete()
		if l.applied < settled[l.shard] || !logIsAcceptable {
			r.violate("shard %d: %s has applied %d entries, has %d of them in its log, and had applied %d before it stopped",
				l.shard, l.node, l.applied, len(l.entries), settled[l.shard])
		}

		if byShard[l.shard] == nil {
			byShard[l.shard] = make(map[string][]check.Entry)
		}

		byShard[l.shard][l.node] = l.entries
		res.Entries += len(l.entries)
	}

	merged := make(map[uint32][]check.Entry)
	for shard, replicas := range byShard {
		log, violations := check.Merge(shard, replicas)
		violate(violations)
		sums := countComparisons(log)
		res.Checksums += sums

		if sums == 0 && settled != nil {
			r.violate("shard %d: its replicas never compared their states", shard)
		}
		if shard != 0 { // the recorded operations are not in the catalog's log
			merged[shard] = log
		}
	}

	if !r.plan.ShortLogs {
		replayed := check.Replay(r.types, merged, ops)
		violate(replayed.Violations)
		res.Replayed = replayed.Checked
		res.Unverifiable = replayed.Unverifiable
		res.Splits = replayed.Splits
		res.Moved = replayed.Moved
		res.LeaseDecisions = replayed.LeaseDecisions
		res.ByType = replayed.ByType

		if res.Replayed == 0 || res.LeaseDecisions == 0 {
			r.recordShortfall("too little was compared with the logs: %d responses and %d decisions from leases", res.Replayed, res.LeaseDecisions)
		}

		for _, name := range r.w.loads.Unchecked(res.ByType) {
			r.recordShortfall("no response for %s was compared with the model", name)
		}

		unclear := r.w.loads.CountUnexpectedUnverifiable(ops, replayed.UnverifiableOps)
		if float64(unclear) > maxUnverifiableFraction*float64(res.Replayed) {
			r.violate("the models could not evaluate %d queries, while %d responses were checked; they should have evaluated %d of them", res.Unverifiable, res.Replayed, unclear)
		}
	}

	r.typeCheckResult.Add(r.w.loads.Judge(ops, r.shardTimes))
	for _, sequences := range r.w.loads.Sequences() {
		sampled := check.Porcupine(ops, check.Sampling{LinearizabilitySpec: sequences, Dir: r.c.opts.Dir})
		violate(sampled.Violations)
		if err := sampled.CheckCoverage(); err != nil {
			r.recordShortfall("by porcupine: %v", err)
		}
		res.Sampled += sampled.Operations
		res.Unsampled += sampled.UncheckedOps
	}

	violate(r.typeCheckResult.Violations)
	for _, what := range r.typeCheckResult.Vacuous() {
		r.recordShortfall("nothing was checked: there were no %s", what)
	}

	res.Examined = r.typeCheckResult.Examined
}

// maxUnverifiableFraction limits the number of results that the models unexpectedly could not predict, as a fraction of all checked results.
const maxUnverifiableFraction = 0.01

// shardTimeTolerance is the tolerated difference between shard time and the clients' time. Both come from this machine's clock,
// but they can differ because a leader reads the wall clock when it is elected and adds the elapsed milliseconds from then on.
const shardTimeTolerance = 100 * time.Millisecond

// shardTimes implements models.ShardTimes.
func (r *run) shardTimes(d time.Duration) (earliest, latest fsm.Time) {
	at := r.w.begin.Add(d)
	return fsm.Time(at.Add(-shardTimeTolerance).UnixMilli()), fsm.Time(at.Add(shardTimeTolerance).UnixMilli())
}

// leaderChange is a log line in which a node reports that it leads a shard.
type leaderChange struct {
	at    time.Duration
	shard uint32
	term  uint64
	node  string
}

// crashed reports whether a log line is the first line of a Go runtime crash. A node that exits deliberately logs its reason
// instead.
func crashed(line []byte) bool {
	for _, how := range []string{"panic: ", "fatal error: ", "WARNING: DATA RACE"} {
		if bytes.HasPrefix(line, []byte(how)) {
			return true
		}
	}
	return false
}

// leaderChanges returns the leader changes recorded in the nodes' logs.
func (r *run) leaderChanges() (changes []leaderChange, err error) {
	for _, n := range r.c.Nodes {
		text, err := os.ReadFile(n.log)
		if err != nil {
			return nil, err
		}

		lines := bufio.NewScanner(bytes.NewReader(text))
		lines.Buffer(nil, 1<<20)

		for lines.Scan() {
			var line struct {
				Time  time.Time
				Msg   string
				Group uint32
				Term  uint64
			}

			if json.Unmarshal(lines.Bytes(), &line) != nil { // not from the logger
				if crashed(lines.Bytes()) {
					r.violate("%s: %s", n.Name, lines.Text())
				}
				continue
			}

			if line.Msg == "the states of two replicas differ" { // a metric would not survive the node's exit
				r.violate("%s: %s", n.Name, lines.Text())
			}
			if line.Msg != "leading" || line.Group == 0 {
				continue
			}
			if at := line.Time.Sub(r.w.begin); at > 0 {
				changes = append(changes, leaderChange{at, line.Group, line.Term, n.Name})
			}
		}
	}

	slices.SortFunc(changes, func(a, b leaderChange) int { return int(a.at - b.at) })
	return changes, nil
}

// artefact returns the path of a file in the history's directory.
func (r *run) artefact(name string) string { return filepath.Join(r.c.opts.Dir, name) }
