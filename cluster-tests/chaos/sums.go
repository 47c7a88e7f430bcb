package chaos

import (
	"context"
	"fmt"
	"io"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
)

// metrics returns a node's per-shard metrics, by name and shard.
func (n *Node) metrics() (map[string]map[uint32]float64, error) {
	ctx, cancel := context.WithTimeout(context.Background(), 2*time.Second)
	defer cancel()

	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.env.http+"/metrics", nil)
	if err != nil {
		return nil, err
	}

	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil, err
	}

	all := make(map[string]map[uint32]float64)
	for l := range strings.Lines(string(text)) {
		name, rest, ok := strings.Cut(strings.TrimSpace(l), `{shard="`)
		number, value, ok2 := strings.Cut(rest, `"} `)
		shard, err := strconv.ParseUint(number, 10, 32)

		v, err2 := strconv.ParseFloat(value, 64)
		if !ok || !ok2 || err != nil || err2 != nil {
			continue
		}
		if all[name] == nil {
			all[name] = make(map[uint32]float64)
		}
		all[name][uint32(shard)] = v
	}

	return all, nil
}

// compareStates waits until the replicas of every shard have compared checksums of their final states, and reports
// differences. A comparison takes two log entries: the first triggers the checksum and the second carries its result. No
// further checksum entries follow until the state changes.
func (r *run) compareStates() {
	last := make(map[uint32]uint64) // by shard: the log index of the last acknowledged write
	for _, o := range r.w.history.Ops() {
		if o.Outcome == history.Definite && !o.Trace.Query {
			last[o.Shard()] = max(last[o.Shard()], o.Trace.Index)
		}
	}

	last[0] = 0 // for the catalog, any completed comparison is recent enough

	// Expiry sweeps and deliveries also add log entries, so the index alone does not show whether a checksum entry is the first or the
	// second of its pair. It is taken to be the second if no other follows within three checksum intervals.
	first := make(map[uint32]uint64)
	seen := make(map[uint32]time.Time)
	err := r.c.wait(9*checksumInterval, "comparison of the last states", func() (pending error) {
		for _, n := range r.c.Nodes {
			m, err := n.metrics()
			if err != nil {
				return fmt.Errorf("metrics of %s: %w", n.Name, err)
			}

			at := m["holdfast_shard_checksum_index"]
			for shard, index := range last {
				checksumIndex := uint64(at[shard])
				if checksumIndex > index && first[shard] == 0 {
					first[shard], seen[shard] = checksumIndex, time.Now()
				}
				if checksumIndex < max(index+2, first[shard]) || (checksumIndex == first[shard] && time.Since(seen[shard]) < 3*checksumInterval) {
					pending = fmt.Errorf("shard %d: %s has last compared its state at entry %d, but an operation was executed at %d", shard, n.Name, checksumIndex, index)
				}
			}
		}

		return pending
	})
	if err != nil {
		r.violate("%v", err)
	}

	for _, n := range r.c.Nodes {
		m, err := n.metrics()
		if err != nil {
			r.violate("metrics of %s: %v", n.Name, err)
			continue
		}

		for shard, times := range m["holdfast_shard_diverged_total"] {
			if times != 0 {
				r.violate("shard %d: %s found %.0f times that states of replicas differ", shard, n.Name, times)
			}
		}
	}
}

// countComparisons counts the log entries that carry the result of a checksum comparison.
func countComparisons(log []check.Entry) (n int) {
	for _, e := range log {
		if e.Type != raft.LogCommand || len(e.Data) == 0 {
			continue
		}
		if entry, err := fsm.DecodeEntry(e.Data); err == nil && entry.Kind == fsm.Checksum && entry.MajorityHash.Index != 0 {
			n++
		}
	}
	return n
}
