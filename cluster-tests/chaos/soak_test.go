//go:build soak

package chaos

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/results"
)

func must(t *testing.T, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

// startSoakCluster starts the three-node cluster that the soak tests use.
func startSoakCluster(t *testing.T) *Cluster {
	c, err := Start(t, Options{Nodes: 3, Shards: 2, Direct: true, Checksum: defaultChecksumInterval})
	must(t, "start the cluster", err)
	return c
}

// publishSoak logs the figures of a test, and writes them to a section of soak.md in the directory SOAK_DIR.
func publishSoak(t *testing.T, section, text string) {
	text += fmt.Sprintf("\n%d CPUs, %s, %s, commit %s.\n", runtime.NumCPU(), runtime.Version(), time.Now().Format(time.DateOnly), results.Commit())
	t.Log("\n" + text)
	must(t, "publish the figures", results.Write(filepath.Join(os.Getenv("SOAK_DIR"), "soak.md"), section, text))
}

func TestSoakIdleNodesStaySmall(t *testing.T) {
	const settleTime, measureTime = 30 * time.Second, time.Minute
	const maxReady, maxResident, maxCPUShare = 2 * time.Second, 100e6, 0.05
	c := startSoakCluster(t)
	first := c.Nodes[0]
	must(t, "stop a node", first.Stop(20*time.Second))
	began := time.Now()
	must(t, "start it again", errors.Join(first.Start(), first.WaitReady(recoveryTimeout)))
	ready := time.Since(began)

	time.Sleep(settleTime)
	before := c.usage(t)
	time.Sleep(measureTime)
	var cpuShare, resident float64
	for i, u := range c.usage(t) {
		cpuShare += (u.cpuSeconds - before[i].cpuSeconds) / measureTime.Seconds()
		resident = max(resident, u.resident)
	}
	publishSoak(t, "idle", fmt.Sprintf("A node is ready %v after it starts. The highest RSS is %.1f MB, and the three nodes together use %.1f %% of a core.\n",
		ready.Round(time.Millisecond), resident/1e6, 100*cpuShare))
	if ready > maxReady || resident > maxResident || cpuShare > maxCPUShare {
		t.Errorf("want at most %v, %.0f MB and %.0f %%", maxReady, maxResident/1e6, 100*maxCPUShare)
	}
}

func TestSoakNoDataLossOrResourceLeak(t *testing.T) {
	minutes, err := strconv.Atoi(os.Getenv("SOAK_MINUTES"))
	must(t, "read SOAK_MINUTES", err)
	// Silence the SDK, which logs a warning for each change that a killed node has not confirmed.
	defer slog.SetLogLoggerLevel(slog.SetLogLoggerLevel(slog.LevelError))
	// Limit the nodes' memory. Caches of the default size would keep filling for the whole run, which would look like a leak.
	memory := os.Getenv("SOAK_MEMORY")
	t.Setenv("HOLDFAST_MEMORY", memory)
	// Disable Go's memory limit. Near that limit, the garbage collector would run more often and hide a leak.
	t.Setenv("GOMEMLIMIT", "off")
	c := startSoakCluster(t)
	cl, err := c.Dial(recoveryTimeout)
	must(t, "connect", err)
	must(t, "create the settings", prepareProbes(t.Context(), cl))

	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stop()
	all := probes(cl)
	checked := make([]int, len(all))
	unknown := make([]int, len(all))
	for i, p := range all {
		load.Go(func() { checked[i], unknown[i] = p.run(ctx, t) })
	}

	const steps = 240
	var samples [][]usage
	var events []event
	tick := time.Tick(time.Duration(minutes) * time.Minute / steps)
	for step := range steps {
		<-tick
		samples = append(samples, c.usage(t))
		if name, trigger := c.eventAt(t, step); trigger != nil {
			t.Logf("%d %%: %s", 100*step/steps, name)
			must(t, name, trigger())
			must(t, "recover from the "+name, c.WaitHealthy(recoveryTimeout))
			events = append(events, event{step, name})
		}
	}
	stop()
	load.Wait()
	must(t, "draw the chart", os.WriteFile(filepath.Join(os.Getenv("SOAK_DIR"), "soak.svg"), soakChart(samples, events, minutes), 0o644))

	var page strings.Builder
	page.WriteString("| data type | items checked | writes of unknown outcome |\n| --- | ---: | ---: |\n")
	for i, p := range all {
		line(&page, p.name, checked[i], unknown[i])
	}
	c.checkGaugeGrowth(t, samples, &page)
	checkRaftWAL(t, samples, &page)
	for _, n := range c.Nodes {
		for _, exit := range n.UnexpectedExits() {
			t.Error(exit)
		}
	}
	outcome := "passed"
	if t.Failed() {
		outcome = "FAILED"
	}
	fmt.Fprintf(&page, "\nThe run of %d minutes, with `--memory %s`, has %s.\n", minutes, memory, outcome)
	publishSoak(t, "soak", page.String())
}

// event is a fault or maintenance operation, such as a kill or a backup. It runs right after usage sample number step.
type event struct {
	step int
	name string
}

// eventAt returns the event that follows the given usage sample. trigger is nil if there is none. The first node is never
// killed and is restarted only early in the run, because a restart would hide a leak.
func (c *Cluster) eventAt(t *testing.T, step int) (name string, trigger func() error) {
	command := func(args ...string) func() error {
		return func() error {
			if out, err := c.command(args...).CombinedOutput(); err != nil {
				return fmt.Errorf("%w: %s", err, out)
			}
			return nil
		}
	}

	switch {
	case step == 10:
		return "split", command("cluster", "split", "1")
	case step == 30:
		return "rolling restart", c.restartAll
	case step == 130:
		return "backup", command("backup", "create", t.TempDir())
	case step > 0 && step%20 == 0:
		victim := c.Nodes[1+step/20%2]
		return "kill", func() error {
			victim.Kill()
			time.Sleep(5 * time.Second)
			return errors.Join(victim.Start(), victim.WaitReady(recoveryTimeout))
		}
	}

	return "", nil
}

func (c *Cluster) restartAll() error {
	for _, n := range c.Nodes {
		if err := errors.Join(n.Stop(20*time.Second), n.Start(), n.WaitReady(recoveryTimeout), c.WaitHealthy(recoveryTimeout)); err != nil {
			return err
		}
	}
	return nil
}

// checkGaugeGrowth compares each gauge's peak in the last quarter of the run with its peak in the second quarter, and adds a table of
// both peaks to the report in page. A steady leak that starts from 0 would double the peak, which is well above maxGrowth.
func (c *Cluster) checkGaugeGrowth(t *testing.T, samples [][]usage, page *strings.Builder) {
	const maxGrowth = 1.3
	quarter := len(samples) / 4
	page.WriteString("\n| peak | node | second quarter | last quarter |\n| --- | --- | ---: | ---: |\n")

	for _, g := range gauges() {
		for i, n := range c.Nodes {
			values := g.series(samples, i)
			early := slices.Max(values[quarter : 2*quarter])
			late := slices.Max(values[3*quarter:])
			line(page, g.name, n.Name, math.Round(early), math.Round(late))
			if late > maxGrowth*early {
				t.Errorf("%s, %s: the peak is still growing in the last quarter of the run", n.Name, g.name)
			}
		}
	}
}

// checkRaftWAL checks the total size of the Raft log's write-ahead files, and adds its peak to the report in page. They need a check
// of their own because the disk gauge counts at most three of them.
func checkRaftWAL(t *testing.T, samples [][]usage, page *strings.Builder) {
	peak := 0.0
	for _, u := range slices.Concat(samples...) {
		peak = max(peak, u.raftWAL)
	}

	fmt.Fprintf(page, "\nThe write-ahead files of one Raft log peaked at a total of %.0f MB.\n", peak/1e6)
	if peak == 0 || peak > maxRaftWAL {
		t.Errorf("the write-ahead files of a Raft log had %.0f bytes, want some, and at most %d", peak, maxRaftWAL)
	}
}
