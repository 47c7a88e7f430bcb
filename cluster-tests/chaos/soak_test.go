//go:build soak

package chaos

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"
)

func must(t *testing.T, what string, err error) {
	t.Helper()
	if err != nil {
		t.Fatalf("%s: %v", what, err)
	}
}

func startUsual(t *testing.T) *Cluster {
	c, err := Start(t, Options{Nodes: 3, Shards: 2, Direct: true, Checksum: checksumUsual})
	must(t, "start the cluster", err)
	return c
}

func TestSoakIdleNodesStaySmall(t *testing.T) {
	const settling, measuring = 30 * time.Second, time.Minute
	const maxReady, maxResident, maxShare = 2 * time.Second, 100e6, 0.05
	c := startUsual(t)
	first := c.Nodes[0]
	must(t, "stop a node", first.Stop(20*time.Second))
	began := time.Now()
	must(t, "start it again", errors.Join(first.Start(), first.WaitReady(recovery)))
	ready := time.Since(began)

	time.Sleep(settling)
	before := c.usage(t)
	time.Sleep(measuring)
	var share, resident float64
	for i, u := range c.usage(t) {
		share += (u.cpuSeconds - before[i].cpuSeconds) / measuring.Seconds()
		resident = max(resident, u.resident)
	}
	t.Logf("ready after %v; the largest node has %.0f MB; three nodes take %.1f %% of a core", ready.Round(time.Millisecond), resident/1e6, 100*share)
	if ready > maxReady || resident > maxResident || share > maxShare {
		t.Errorf("want at most %v, %.0f MB and %.0f %%", maxReady, maxResident/1e6, 100*maxShare)
	}
}

func TestSoakNothingIsLostAndNothingGrows(t *testing.T) {
	minutes, err := strconv.Atoi(os.Getenv("SOAK_MINUTES"))
	must(t, "read SOAK_MINUTES", err)
	c := startUsual(t)
	cl, err := c.Dial(recovery)
	must(t, "connect", err)
	must(t, "create the settings", prepareProbes(t.Context(), cl))

	ctx, stop := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stop()
	for _, p := range probes(cl) {
		load.Go(func() { p.run(ctx, t) })
	}

	const steps = 240
	var samples [][]usage
	var events []event
	tick := time.Tick(time.Duration(minutes) * time.Minute / steps)
	for step := range steps {
		<-tick
		samples = append(samples, c.usage(t))
		if name, cause := c.eventAt(t, step); cause != nil {
			t.Logf("%d %%: %s", 100*step/steps, name)
			must(t, name, cause())
			must(t, "recover from the "+name, c.WaitHealthy(recovery))
			events = append(events, event{step, name})
		}
	}
	must(t, "draw the chart", os.WriteFile(os.Getenv("SOAK_CHART"), soakChart(samples, events, minutes), 0o644))
	for i, n := range c.Nodes {
		for _, surprise := range n.Surprises() {
			t.Error(surprise)
		}
		for _, g := range gauges() {
			checkLevel(t, n.Name, g, g.series(samples, i))
		}
	}
}

// event is something that happens to the cluster after a sample.
type event struct {
	step int
	name string
}

// eventAt returns what happens after a sample, or nil. The first node is never killed and restarts early, because a restart
// would hide a leak.
func (c *Cluster) eventAt(t *testing.T, step int) (name string, cause func() error) {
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
			return errors.Join(victim.Start(), victim.WaitReady(recovery))
		}
	}
	return "", nil
}

func (c *Cluster) restartAll() error {
	for _, n := range c.Nodes {
		if err := errors.Join(n.Stop(20*time.Second), n.Start(), n.WaitReady(recovery), c.WaitHealthy(recovery)); err != nil {
			return err
		}
	}
	return nil
}

// checkLevel compares the peak of the last quarter with the peak of the second. What grows steadily from 0 doubles between them.
func checkLevel(t *testing.T, node string, g gauge, values []float64) {
	const maxGrowth = 1.3
	quarter := len(values) / 4
	early, late := slices.Max(values[quarter:2*quarter]), slices.Max(values[3*quarter:])
	t.Logf("%s, %s: %.0f in the second quarter, %.0f in the last", node, g.name, early, late)
	if late > maxGrowth*early {
		t.Errorf("%s, %s: it has not levelled off", node, g.name)
	}
}
