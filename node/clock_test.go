package node

import (
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"sync/atomic"
	"testing"
	"time"
)

func TestClockErrorIsMeasuredAgainstMajority(t *testing.T) {
	const s, h = time.Second, time.Hour
	for name, tt := range map[string]struct {
		others []time.Duration
		ahead  time.Duration
		known  bool
	}{
		"alone":                {nil, 0, false},
		"two that differ":      {[]time.Duration{h}, 0, false},
		"two agree":            {[]time.Duration{s / 10}, 0, true},
		"all agree":            {[]time.Duration{s / 10, -s / 10}, 0, true},
		"another one is wrong": {[]time.Duration{h, 0}, 0, true},
		"this one is behind":   {[]time.Duration{h, h + s/10}, h, true},
		"this one is ahead":    {[]time.Duration{-s, -s}, -s, true},
		"no two agree":         {[]time.Duration{h, -h}, 0, false},
		"two against two":      {[]time.Duration{h, h, 0}, 0, false},
		"three against two":    {[]time.Duration{h, h, h, 0}, h, true},
	} {
		t.Run(name, func(t *testing.T) {
			if got, known := clockError(tt.others); got != tt.ahead || known != tt.known {
				t.Errorf("the right time is %v ahead, known %t; want %v, %t", got, known, tt.ahead, tt.known)
			}
		})
	}
}

// At least one node must always trust its clock, or no node would lead.
func TestTheMedianClockIsNeverFoundWrong(t *testing.T) {
	steps := []time.Duration{0, 300 * time.Millisecond, 600 * time.Millisecond, 900 * time.Millisecond, time.Hour}
	for n := range 5 * 5 * 5 * 5 * 5 {
		clocks := make([]time.Duration, 5)
		for i, rest := 0, n; i < len(clocks); i, rest = i+1, rest/5 {
			clocks[i] = steps[rest%5]
		}

		median := slices.Sorted(slices.Values(clocks))[2]
		self := slices.Index(clocks, median)
		var others []time.Duration
		for i, c := range clocks {
			if i != self {
				others = append(others, c-median)
			}
		}

		if ahead, _ := clockError(others); ahead != 0 {
			t.Fatalf("with clocks at %v the median is found wrong by %v", clocks, ahead)
		}
	}
}

// A clock that was found to be wrong remains distrusted until a majority of the nodes agrees with it. Without this, the
// node would lead with the wrong clock when only one other node is alive. Correcting the clock takes effect immediately.
func TestClockCorrectionLastsUntilClockIsFixedOrCompared(t *testing.T) {
	var skew atomic.Int64
	clock := newLocalClock(func() time.Time { return time.Now().Add(time.Duration(skew.Load())) })
	skew.Store(int64(-time.Hour))
	clock.lastOrigin.Store(clock.origin())

	clock.lastCorrection.Store(int64(time.Hour))
	if ahead := clock.correction().Round(time.Second); ahead != time.Hour {
		t.Errorf("without a new comparison the right time is %v ahead, want 1h", ahead)
	}

	skew.Store(int64(-time.Minute))
	if ahead := clock.correction().Round(time.Second); ahead != time.Minute {
		t.Errorf("with the clock set forward by 59 minutes the right time is %v ahead, want 1m", ahead)
	}

	skew.Store(0)
	if clock.wrong() {
		t.Error("the clock is found wrong after it was corrected")
	}
}

// After its wall clock jumps, a node must not trust the clock until the next comparison with its peers. Otherwise it could
// lead with a wrong clock.
func TestClockIsDistrustedAfterJump(t *testing.T) {
	var skew atomic.Int64
	n := startTestNode(t, "n1", t.TempDir(), "", func(c *Config) {
		c.Clock = func() time.Time { return time.Now().Add(time.Duration(skew.Load())) }
	})
	defer func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	}()

	for set, wrong := range map[time.Duration]bool{0: false, 400 * time.Millisecond: false, time.Hour: true, -time.Hour: true} {
		skew.Store(int64(set))
		drift := time.Duration(n.clock.origin() - n.clock.lastOrigin.Load())
		if n.clock.wrong() != wrong && (drift-set).Abs() < time.Second { // otherwise clocks were compared in between
			t.Errorf("clock set by %v: wrong() returned %v", set, !wrong)
		}
		skew.Store(0)
	}
}

// The clock correction is persisted. If it were lost, a node with a wrong clock could lead after a restart when there is
// only one other node to compare with. The stored correction is cleared as soon as the node agrees with a peer.
func TestClockCorrectionSurvivesRestart(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		var skew atomic.Int64
		dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
		join := ""
		start := func(i int) *Node {
			return l.start(fmt.Sprint("n", i+1), dirs[i], join, func(c *Config) {
				if i == 2 {
					c.Clock = func() time.Time { return time.Now().Add(time.Duration(skew.Load())) }
				}
			})
		}
		stop := func(nodes ...*Node) {
			for _, n := range nodes {
				if err := n.Close(); err != nil {
					t.Error(err)
				}
			}
		}
		skew.Store(int64(time.Hour))
		nodes := []*Node{start(0)}
		join = nodes[0].gossip.Addr()
		nodes = append(nodes, start(1), start(2))
		eventually(t, "three voters everywhere", func() bool { return allVoters(nodes...) })
		storedCorrection := func() time.Duration {
			ahead, err := nodes[2].dir.LoadClockOffset()
			if err != nil {
				t.Fatal(err)
			}
			return ahead
		}
		eventually(t, "the correction is stored", func() bool { return (storedCorrection() + time.Hour).Abs() < time.Second })
		stop(nodes...)

		wrong := start(2) // alone
		if !wrong.clock.wrong() {
			t.Error("after the restart the node trusts its clock")
		}
		join = wrong.gossip.Addr() // the addresses have changed
		other := start(0)
		skew.Store(0)
		eventually(t, "the clock is found right after it was corrected", func() bool { return !wrong.clock.wrong() })
		eventually(t, "and that is stored", func() bool { return storedCorrection() == 0 })
		stop(wrong, other)
	})
}

func TestCorruptClockFileIsReplaced(t *testing.T) {
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, "clock.json"), []byte("{"), 0o600); err != nil {
		t.Fatal(err)
	}

	n := startTestNode(t, "n1", dir, "")
	defer func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	}()

	if n.clock.wrong() {
		t.Error("the node distrusts its clock because clock.json is corrupt")
	}

	eventually(t, "a readable verdict replaces it", func() bool {
		_, err := n.dir.LoadClockOffset()
		return err == nil
	})
}

func TestSampleClocksQueriesAllNodesOnlyIfInconclusive(t *testing.T) {
	now := time.Unix(1e9, 0)
	for name, tt := range map[string]struct{ wrong, silent, asked int }{
		"all agree":       {asked: clockSample},
		"one is silent":   {silent: 1, asked: clockSample},
		"half are silent": {silent: clockSample / 2, asked: 99},
		"one differs":     {wrong: 1, asked: 99},
	} {
		asked := 0
		clocks := sampleClocks(make([]string, 99), now.UnixNano(), func(nodes []string) (clocks []time.Time) {
			for range nodes {
				if asked++; asked <= tt.wrong {
					clocks = append(clocks, now.Add(-time.Second))
				} else if asked > tt.silent {
					clocks = append(clocks, now)
				}
			}
			return clocks
		})
		if asked != tt.asked || len(clocks) != tt.asked-tt.silent {
			t.Errorf("%s: %d clocks from %d nodes, want %d from %d", name, len(clocks), asked, tt.asked-tt.silent, tt.asked)
		}
	}
}
