package chaos

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

// lanHeartbeat is the --heartbeat setting for clusters within one data centre.
const lanHeartbeat = 300 * time.Millisecond

// totalsByKind holds the totals of the latest run for each kind of history.
type totalsByKind map[string]*tally

// tally holds the totals of several histories of one kind.
type tally struct {
	Date, Commit, Machine, Network string

	Heartbeat time.Duration

	Histories, Faults, Kills, LeaderKills                          int
	Definite, Unknown, Failed, Dropped                             int
	Replayed, Sampled, Unsampled, Entries, Sums, Elected, Received int
	Violations                                                     int
	Healing                                                        time.Duration // the longest recovery

	Gaps   map[string][]time.Duration // by kind of fault
	Looked map[string]int             // totals of Result.Examined
	Shares models.OpCounts
	ByType map[string]int // operations that were compared with the models, by data type
}

func newTally() *tally {
	return &tally{
		Date: time.Now().UTC().Format(time.DateOnly), Commit: results.Commit(), Gaps: make(map[string][]time.Duration), Looked: make(map[string]int), ByType: make(map[string]int),
		Shares: make(models.OpCounts), Machine: fmt.Sprintf("%d CPUs, %s", runtime.NumCPU(), runtime.Version()),
	}
}

func (totals *tally) add(r *Result) {
	totals.Network = cmp.Or(r.Network, totals.Network)
	totals.Heartbeat = r.Heartbeat
	totals.Histories++
	totals.Faults += len(r.Faults)
	totals.Definite += r.Definite
	totals.Unknown += r.Unknown
	totals.Failed += r.Failed
	totals.Dropped += r.Dropped
	totals.Replayed += r.Replayed
	totals.Sampled += r.Sampled
	totals.Unsampled += r.Unsampled
	totals.Entries += r.Entries
	totals.Sums += r.Checksums
	totals.Elected += r.Elections
	totals.Received += r.Received

	for what, n := range r.Examined {
		totals.Looked[what] += n
	}

	for name, n := range r.ByType {
		totals.ByType[name] += n
	}

	totals.Shares.Add(r.Shares)
	totals.Violations += len(r.Violations)

	for kind, gaps := range r.Gaps {
		totals.Gaps[kind] = append(totals.Gaps[kind], gaps...)
	}

	for _, f := range r.Faults {
		totals.Healing = max(totals.Healing, f.Healing())
		switch f.Kind {
		case "kill-all":
			totals.Kills += r.Nodes
		case "kill-leader", "kill-follower", "out-of-memory", "wipe", "fall-behind", "join":
			totals.Kills++
		default:
			continue
		}

		if len(f.Led) > 0 {
			totals.LeaderKills++
		}
	}
}

// sum adds up the totals of all kinds of history.
func (f totalsByKind) sum() (all tally) {
	all.Looked = make(map[string]int)
	all.ByType = make(map[string]int)
	all.Shares = make(models.OpCounts)
	for _, totals := range f {
		all.Histories += totals.Histories
		all.Faults += totals.Faults
		all.Kills += totals.Kills
		all.LeaderKills += totals.LeaderKills
		all.Definite += totals.Definite
		all.Unknown += totals.Unknown
		all.Failed += totals.Failed
		all.Dropped += totals.Dropped
		all.Replayed += totals.Replayed
		all.Sampled += totals.Sampled
		all.Unsampled += totals.Unsampled
		all.Entries += totals.Entries
		all.Sums += totals.Sums
		all.Elected += totals.Elected
		all.Received += totals.Received

		for what, n := range totals.Looked {
			all.Looked[what] += n
		}

		for name, n := range totals.ByType {
			all.ByType[name] += n
		}

		all.Shares.Add(totals.Shares)
		all.Violations += totals.Violations
		all.Healing = max(all.Healing, totals.Healing)
	}

	return all
}

// line writes a row of a table.
func line(b *strings.Builder, cells ...any) {
	for _, c := range cells {
		fmt.Fprintf(b, "| %v ", c)
	}
	b.WriteString("|\n")
}

func (totals *tally) line(b *strings.Builder, name, from string) {
	line(b, name, totals.Histories, totals.Faults, totals.Elected, totals.Definite, totals.Unknown, totals.Failed, totals.Dropped, totals.Replayed, totals.Sampled, totals.Unsampled, totals.Sums, totals.Entries,
		totals.Healing.Round(10*time.Millisecond), totals.Violations, from)
}

// page renders the Markdown section of the results page.
func (f totalsByKind) page() string {
	var b strings.Builder
	head := []any{
		"kind", "histories", "faults", "elections", "operations", "unknown outcome", "failed", "not served in 10 s", "replayed", "by porcupine", "left out",
		"states compared", "log entries compared", "longest recovery", "violations", "measured",
	}

	line(&b, head...)
	line(&b, slices.Repeat([]any{"---"}, len(head))...)

	var machines []string
	for _, name := range slices.Sorted(maps.Keys(f)) {
		totals := f[name]
		totals.line(&b, name, totals.Date+", "+totals.Commit)
		if m := totals.Machine + "; " + totals.Network; !slices.Contains(machines, m) {
			machines = append(machines, m)
		}
	}

	all := f.sum()
	all.line(&b, "**all**", "")
	b.WriteString("\n" + all.Shares.Table())
	f.writePauseTable(&b)
	fmt.Fprintf(&b, "\n%d processes were killed with SIGKILL; in %d cases a leader was among them. Replicas received %d snapshots. Measured on %s.\n\nWhat was checked:\n\n",
		all.Kills, all.LeaderKills, all.Received, strings.Join(machines, " and "))

	for _, name := range slices.Sorted(maps.Keys(all.ByType)) {
		fmt.Fprintf(&b, "- %d operations on %s, compared with the model\n", all.ByType[name], name)
	}

	for _, what := range slices.Sorted(maps.Keys(all.Looked)) {
		fmt.Fprintf(&b, "- %d %s\n", all.Looked[what], what)
	}

	missing := slices.DeleteFunc(allKinds(), func(kind string) bool { return f[kind] != nil })
	if len(missing) > 0 {
		fmt.Fprintf(&b, "\nNot measured yet: %s.\n", strings.Join(missing, ", "))
	}
	return b.String()
}

// Kinds of histories that are not named after one fault.
const (
	mixed = "mixed"
	// lan kills leaders and transfers leadership in a cluster that uses lanHeartbeat.
	lan = "lan"
	// boltdb kills nodes that keep their Raft logs in BoltDB.
	boltdb = "boltdb"
	// redisKind kills, freezes, partitions and splits while clients use the Redis protocol.
	redisKind = "redis"
)

// allKinds returns the kinds of histories: one for each fault that splits no shard, followed by those that combine several faults.
func allKinds() []string {
	var kinds []string
	for _, n := range nemeses {
		if !n.splits {
			kinds = append(kinds, n.name)
		}
	}
	return append(kinds, lan, boltdb, redisKind, splitting, splittingBehind, mixed)
}

// goals are the longest acceptable pauses in writes, by fault and heartbeat. They apply to the 99th percentile.
var goals = map[string]map[time.Duration]time.Duration{
	"kill-leader": {0: 500 * time.Millisecond, lanHeartbeat: 500 * time.Millisecond},
	"transfer":    {0: 250 * time.Millisecond, lanHeartbeat: 250 * time.Millisecond},
}

// minP99Samples is how many samples a 99th percentile needs. With fewer, the longest pause is compared with the goal.
const minP99Samples = 100

// writePauseTable writes the table of write pauses by fault and heartbeat.
func (f totalsByKind) writePauseTable(b *strings.Builder) {
	b.WriteString("\n")
	line(b, "pause in writes after", "`--heartbeat`", "times", "p50", "p99", "longest", "goal")
	line(b, "---", "---", "---", "---", "---", "---", "---")

	for _, n := range nemeses {
		for _, heartbeat := range []time.Duration{0, lanHeartbeat} {
			var gaps []time.Duration
			for _, name := range slices.Sorted(maps.Keys(f)) {
				if f[name].Heartbeat == heartbeat {
					gaps = append(gaps, f[name].Gaps[n.name]...)
				}
			}

			if len(gaps) == 0 {
				continue
			}

			p99 := "too few"
			comparedPause := slices.Max(gaps)
			if len(gaps) >= minP99Samples {
				comparedPause = quantile(gaps, 0.99)
				p99 = comparedPause.Round(time.Millisecond).String()
			}

			goal := ""
			if bound := goals[n.name][heartbeat]; bound > 0 {
				goal = fmt.Sprintf("p99 ≤ %v: %s", bound, verdict(comparedPause <= bound))
			}

			line(b, n.name, cmp.Or(heartbeat, time.Second), len(gaps), quantile(gaps, 0.5).Round(time.Millisecond), p99,
				slices.Max(gaps).Round(time.Millisecond), goal)
		}
	}
}

// publish replaces the totals of one kind of history. The totals of all kinds are kept in a JSON file next to the page, and
// the page's section is regenerated from that file.
func publish(page, kind string, totals *tally) error {
	data := strings.TrimSuffix(page, ".md") + ".json"
	all := make(totalsByKind)
	old, err := os.ReadFile(data)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}

	if len(old) > 0 {
		if err := json.Unmarshal(old, &all); err != nil {
			return fmt.Errorf("%s: %w", data, err)
		}
	}

	all[kind] = totals
	var b bytes.Buffer
	for i, name := range slices.Sorted(maps.Keys(all)) { // one line for each kind, so that diffs are easy to read
		text, err := json.Marshal(all[name])
		if err != nil {
			return err
		}
		fmt.Fprintf(&b, "%s\n%q: %s", map[bool]string{true: "{", false: ","}[i == 0], name, text)
	}

	b.WriteString("\n}\n")
	return errors.Join(os.WriteFile(data, b.Bytes(), 0o644), results.Write(page, "chaos", all.page()))
}

// verdict returns the label that says whether a goal was met.
func verdict(met bool) string {
	if met {
		return "met"
	}
	return "missed"
}
