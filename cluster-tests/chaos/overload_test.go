package chaos

import (
	"cmp"
	"fmt"
	"runtime"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

const (
	peakFrames        = 6                // frames in flight per shard when measuring the peak
	peakTime          = 30 * time.Second // long, because the speed of the machine varies
	overloadFactor    = 3
	minSentRatio      = 2.5 // minimum send rate for a valid overload, as a multiple of the peak
	overloadTime      = 60 * time.Second
	minGoodputRatio   = 0.8 // minimum goodput, relative to the mean of the peaks before and after
	minRecoveredRatio = 0.7 // minimum peak after / peak before; a lasting slowdown must not lower the goodput goal
	maxRecoveryTime   = 10 * time.Second
	recoveryWatchTime = 2 * maxRecoveryTime
)

// cpuTime returns the CPU time that this process has used.
func cpuTime() time.Duration {
	var u syscall.Rusage
	if err := syscall.Getrusage(syscall.RUSAGE_SELF, &u); err != nil {
		return 0 // cannot fail for the calling process
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// Under overload, the cluster sheds the excess load and keeps its goodput near the peak. It returns to normal soon afterwards.
// Machine speed varies by more than the margins of these goals, so the test makes at least two runs, and a majority of the
// runs must meet the goals. If CHAOS_KINDS selects only this test, it repeats for CHAOS_MINUTES.
func TestOverload(t *testing.T) {
	s := readSettings(t)
	if s.minutes == 0 || !s.wants(overloadKind) {
		t.Skip("takes five minutes and both CPUs: make chaos runs it")
	}

	end := time.Now()
	if len(s.kinds) == 1 { // use all of CHAOS_MINUTES only if no other kind was requested
		end = end.Add(time.Duration(s.minutes * float64(time.Minute)))
	}

	var runs []overload
	undecided := func() bool { return len(runs) < 2 || 2*len(slowRuns(runs)) == len(runs) }
	for n := 0; n == len(runs) && (undecided() || time.Now().Before(end)); n++ { // n != len(runs) if a run was aborted
		t.Run(fmt.Sprint("run ", n+1), func(t *testing.T) { runs = append(runs, runOverload(t, &s)) })
	}

	if slow := slowRuns(runs); 2*len(slow) > len(runs) {
		t.Errorf("%d of %d runs were too slow:\n%s", len(slow), len(runs), strings.Join(slow, "\n"))
	}

	if s.out != "" && len(runs) > 0 {
		if err := results.Write(s.out, "overload", page(runs)); err != nil {
			t.Error(err)
		}
	}
}

// slowRuns describes each run that missed a performance goal.
func slowRuns(runs []overload) (reasons []string) {
	for _, result := range runs {
		if result.goodputRatio() < minGoodputRatio {
			reasons = append(reasons, fmt.Sprintf("goodput is %.0f %% of the mean of both peaks, want at least %.0f %%", 100*result.goodputRatio(), 100*minGoodputRatio))
		} else if result.peakAfter < minRecoveredRatio*result.peak {
			reasons = append(reasons, fmt.Sprintf("the peak is %.0f/s after the overload, and was %.0f/s before", result.peakAfter, result.peak))
		}
	}
	return reasons
}

// runOverload offers a cluster more work than it can do.
func runOverload(t *testing.T, s *settings) overload {
	c, err := Start(t, Options{Nodes: 3, Dir: artefacts(t, s.dir, "overload"), Checksum: defaultChecksumInterval})
	if err != nil {
		t.Fatal(err)
	}
	cl, err := c.Dial(0)
	if err != nil {
		t.Fatal(err)
	}
	if err := prepareBench(cl); err != nil {
		t.Fatal(err)
	}
	w, err := newWire(t.Context(), cl, benchResource)
	if err != nil {
		t.Fatal(err)
	}
	defer w.close()
	offer := func(perSecond float64, length time.Duration) *loadStats {
		o, err := w.runOpenLoop(perSecond, length)
		if err != nil {
			t.Fatal(err)
		}
		return o
	}
	w.runClosedLoop(peakFrames, 2*time.Second) // warm-up
	peak := w.runClosedLoop(peakFrames, peakTime)
	baselineP99 := quantile(offer(peak/2, 5*time.Second).took, 0.99)
	t.Logf("peak %.0f/s; at half of that p99 %v", peak, baselineP99)

	cpuBefore := cpuTime()
	over := offer(overloadFactor*peak, overloadTime)
	result := overload{
		peak: peak, offeredRate: overloadFactor * peak, sentRate: float64(over.sentChecks()) / overloadTime.Seconds(), good: float64(over.good) / over.length.Seconds(),
		p99: quantile(over.took, 0.99), rejected: over.rejected, late: over.late, unsent: over.unsent, recoveryTime: -1,
		generatorCPU: float64(cpuTime()-cpuBefore) / float64(overloadTime) / float64(runtime.NumCPU()),
	}
	for begin := time.Now(); result.recoveryTime < 0 && time.Since(begin) < recoveryWatchTime; {
		second := offer(peak/2, time.Second)
		p99 := quantile(second.took, 0.99)
		at := time.Since(begin)
		t.Logf("%.0f s after: %d of %d served, p99 %v", at.Seconds(), second.good, second.due, p99)
		if second.good*100 >= second.due*99 && p99 <= max(3*baselineP99, 50*time.Millisecond) {
			result.recoveryTime = at
		}
	}
	result.peakAfter = w.runClosedLoop(peakFrames, peakTime)
	t.Logf("\n%s", page([]overload{result}))
	if result.sentRate < minSentRatio*peak || result.rejected == 0 {
		t.Errorf("the cluster was not overloaded: sent %.1f times the peak, and %d requests were rejected", result.sentRate/peak, result.rejected)
	}
	if result.recoveryTime < 0 || result.recoveryTime > maxRecoveryTime {
		t.Errorf("latency is not back to normal within %v", maxRecoveryTime)
	}
	for _, n := range c.Nodes {
		for _, s := range n.UnexpectedExits() {
			t.Error(s)
		}
	}
	return result
}

// overload is the result of an overload test. Rates are per second.
type overload struct {
	peak, peakAfter             float64 // peak throughput before and after the overload
	offeredRate, sentRate, good float64 // rates of requests offered, sent, and served in time
	p99                         time.Duration
	rejected, late, unsent      int           // numbers of requests rejected, failed or timed out, and never sent
	recoveryTime                time.Duration // how long it took until latency was normal again, -1 if it never was
	generatorCPU                float64       // fraction of all CPUs that the load generator used
}

// goodputRatio returns goodput as a fraction of peak throughput. Machine speed changes from minute to minute, so the peak is the mean
// of the measurements before and after the overload.
func (result *overload) goodputRatio() float64 {
	return result.good / ((result.peak + result.peakAfter) / 2)
}

// page renders the overload section of the results page: the figures of the worst run, and the goodput of all runs.
func page(runs []overload) string {
	runs = slices.SortedFunc(slices.Values(runs), func(a, b overload) int { return cmp.Compare(a.goodputRatio(), b.goodputRatio()) })
	result := runs[0]
	var b strings.Builder
	row := func(label, figure string, args ...any) {
		fmt.Fprintf(&b, "| %s | %s |\n", label, fmt.Sprintf(figure, args...))
	}

	row(fmt.Sprintf("%d times peak load for %v, client timeout %v", overloadFactor, overloadTime, overloadTimeout), "")
	row("---", "---")
	row(fmt.Sprintf("peak before and after: checks with %d frames of %d in flight in each of four shards", peakFrames, frameOps), "%.0f/s; %.0f/s", result.peak, result.peakAfter)
	row("offered", "%.0f/s", result.offeredRate)
	row("sent", "%.0f/s, %.1f times the peak", result.sentRate, result.sentRate/result.peak)
	row(fmt.Sprintf("served in time (goal: %.0f %% of the mean peak)", 100*minGoodputRatio), "%.0f/s, %.0f %%: %s", result.good, 100*result.goodputRatio(), verdict(result.goodputRatio() >= minGoodputRatio))
	row("p99 latency of requests served in time", "%v", result.p99.Round(time.Millisecond))
	row("rejected by the cluster", "%d", result.rejected)
	row("failed or timed out", "%d", result.late)
	row(fmt.Sprintf("not sent, because %d frames were in flight in a shard", wireSenders), "%d", result.unsent)

	recoveryTime := fmt.Sprintf("not within %v: missed", recoveryWatchTime)
	if result.recoveryTime >= 0 {
		recoveryTime = fmt.Sprintf("%v: %s", result.recoveryTime.Round(time.Second), verdict(result.recoveryTime <= maxRecoveryTime))
	}

	row(fmt.Sprintf("time until latency recovers (goal: %v)", maxRecoveryTime), "%s", recoveryTime)
	if len(runs) > 1 {
		b.WriteString("\nThis is the worst run. The runs served")
		separator := ""
		for _, result := range runs {
			fmt.Fprintf(&b, "%s %.0f %%", separator, 100*result.goodputRatio())
			separator = ","
		}
		b.WriteString(" of the mean peak in time.\n")
	}

	fmt.Fprintf(&b, "\n%d CPUs, of which the load generator used %.0f %%; %s, %s, commit %s.\n",
		runtime.NumCPU(), 100*result.generatorCPU, runtime.Version(), time.Now().UTC().Format(time.DateOnly), results.Commit())
	return b.String()
}

// The page distinguishes rejected, timed-out and unsent requests, and shows missed goals.
func TestOverloadPage(t *testing.T) {
	result := overload{peak: 1100, peakAfter: 900, offeredRate: 3300, sentRate: 1650, good: 700, rejected: 3, late: 4, unsent: 5, recoveryTime: -1}
	for _, want := range []string{
		"| 1100/s; 900/s |", "| offered | 3300/s |", "| sent | 1650/s, 1.5 times the peak |", "700/s, 70 %: missed", "| rejected by the cluster | 3 |", "| failed or timed out | 4 |",
		"in a shard | 5 |", "| not within 20s: missed |",
	} {
		if page := page([]overload{result}); !strings.Contains(page, want) {
			t.Errorf("no %q in:\n%s", want, page)
		}
	}

	other := result
	result.recoveryTime = 2 * time.Second
	result.good = 900
	if page := page([]overload{result, other}); !strings.Contains(page, "700/s, 70 %: missed") || !strings.Contains(page, "served 70 %, 90 % of") {
		t.Errorf("the page does not show the worse of two runs:\n%s", page)
	}

	for _, want := range []string{"90 %: met", "| 2s: met |"} {
		if page := page([]overload{result}); !strings.Contains(page, want) {
			t.Errorf("no %q in:\n%s", want, page)
		}
	}
}
