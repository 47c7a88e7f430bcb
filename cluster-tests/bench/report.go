package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/internal/load"
)

// report contains the results of measureLimits.
type report struct {
	fewKeys  []load.Result // checks of 10,000 keys, by round
	settings *settings
	systems  []*system

	// Results that are measured only for Holdfast.
	halfLoad        []load.Result // at half of the peak rate, by round
	leased          load.Result   // checks decided from leased tokens
	residentBytes   int64         // memory of the largest node in bytes
	bytesPerCounter float64       // size of a rate-limit counter on disk in bytes
	idleCPU         float64       // total CPU usage of the idle nodes, as a fraction of one core
}

// measureHoldfastOnly runs the measurements that have no counterpart in the other systems.
func (rep *report) measureHoldfastOnly(ctx context.Context, h *holdfastPeer) error {
	s := rep.settings
	for round := range s.rounds {
		many := load.Workload{Concurrency: 256, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration / 2}
		peak := many.Run(ctx, h.check)
		fmt.Printf("alone %d  holdfast  check, 256 clients  %s\n", round+1, describe(peak))

		// Use many callers, so that a slow check does not delay later ones and the offered rate is constant.
		half := load.Workload{Concurrency: 512, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration, PerSecond: peak.PerSecond / 2}
		rep.halfLoad = append(rep.halfLoad, half.Run(ctx, h.check))
		fmt.Printf("alone %d  holdfast  half of that        %s\n", round+1, describe(rep.halfLoad[round]))
	}

	leased := load.Workload{Concurrency: 2 * runtime.NumCPU(), Keys: 16, Warmup: s.warmup, Duration: s.duration, SampleEvery: 64}
	rep.leased = leased.Run(ctx, h.leasedCheck)
	fmt.Printf("holdfast  leased check        %s\n", describe(rep.leased))

	var err error
	if _, rep.residentBytes, err = h.usage(); err != nil {
		return err
	}
	if rep.idleCPU, err = idleCPU(ctx, h); err != nil {
		return err
	}
	rep.bytesPerCounter, err = bytesPerCounter(ctx, s.dir)
	return err
}

// idleCPU returns the total CPU usage of the idle nodes, as a fraction of one core.
func idleCPU(ctx context.Context, h *holdfastPeer) (float64, error) {
	const settleTime, sampleTime = 15 * time.Second, 30 * time.Second // compactions continue for a while after a load
	fmt.Println("holdfast  idle for 45 s")

	sleep := func(d time.Duration) error {
		select {
		case <-time.After(d):
			return nil
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	if err := sleep(settleTime); err != nil {
		return 0, err
	}

	before, _, err := h.usage()
	if err == nil {
		err = sleep(sampleTime)
	}
	if err != nil {
		return 0, err
	}

	after, _, err := h.usage()
	return float64(after-before) / float64(sampleTime), err
}

func (rep *report) find(name string) *system {
	for _, s := range rep.systems {
		if s.name == name {
			return s
		}
	}
	return nil
}

// markdown returns the results as Markdown tables.
func (rep *report) markdown() string {
	var b strings.Builder
	row := func(cells ...string) { fmt.Fprintf(&b, "| %s |\n", strings.Join(cells, " | ")) }
	row("workload", "system", "ops/s", "p50", "p99", "Holdfast vs. baseline")
	row("---", "---", "---", "---", "---", "---")

	hf := rep.find("holdfast")
	for _, s := range rep.systems {
		ratio := ""
		if hf != nil && s != hf {
			ratio = fmt.Sprintf("%.1f×", medianOf(hf.concurrentResults, perSecond)/medianOf(s.concurrentResults, perSecond))
		}
		row("check, 256 clients, a million keys", s.name, fmt.Sprintf("%.0f", medianOf(s.concurrentResults, perSecond)), formatLatency(time.Duration(medianOf(s.concurrentResults, p50))), formatLatency(time.Duration(medianOf(s.concurrentResults, p99))), ratio)
	}

	for _, s := range rep.systems {
		what := "check, one client"
		if s.name == "etcd" {
			what = "put, one client"
		}

		ratio := ""
		if hf != nil && s != hf {
			ratio = fmt.Sprintf("%.2f× baseline p50", medianOf(hf.serialResults, p50)/medianOf(s.serialResults, p50))
		}
		row(what, s.name, fmt.Sprintf("%.0f", medianOf(s.serialResults, perSecond)), formatLatency(time.Duration(medianOf(s.serialResults, p50))), formatLatency(time.Duration(medianOf(s.serialResults, p99))), ratio)
	}

	if hf != nil {
		few := medianOf(rep.fewKeys, perSecond)
		ratio := fmt.Sprintf("%.2f× with a million keys", medianOf(hf.concurrentResults, perSecond)/few)
		row("check, 256 clients, 10,000 keys", "holdfast", fmt.Sprintf("%.0f", few), formatLatency(time.Duration(medianOf(rep.fewKeys, p50))), formatLatency(time.Duration(medianOf(rep.fewKeys, p99))), ratio)
		row("check at half of peak load, baselines stopped", "holdfast", fmt.Sprintf("%.0f", medianOf(rep.halfLoad, perSecond)), formatLatency(time.Duration(medianOf(rep.halfLoad, p50))), formatLatency(time.Duration(medianOf(rep.halfLoad, p99))), "")
		row("leased check, one process", "holdfast", fmt.Sprintf("%.0f", rep.leased.PerSecond), formatLatency(rep.leased.P50), formatLatency(rep.leased.P99), "")
		fmt.Fprintf(&b, "\n| Holdfast alone | |\n| --- | --- |\n")
		row("disk space per counter after compaction, with a million counters", fmt.Sprintf("%.1f bytes", rep.bytesPerCounter))
		row("highest RSS of a node, with a million counters", fmt.Sprintf("%d MB", rep.residentBytes/1_000_000))
		row("total CPU use of three idle nodes soon after the load (one core is 100 %)", fmt.Sprintf("%.1f %%", 100*rep.idleCPU))
	}

	fmt.Fprintf(&b, "\n%s; %d rounds of %v each, medians; Holdfast with %d shards; every system is three processes on loopback with every write synced.\n",
		rep.settings.origin, rep.settings.rounds, rep.settings.duration, rep.settings.shards)
	return b.String()
}

// writeSection replaces the text between a section's markers in a file. If there is no such section, it appends one.
func writeSection(path, name, text string) error {
	begin := "<!-- measured: " + name + " -->\n"
	end := "<!-- end: " + name + " -->\n"
	section := begin + text + end
	old, err := os.ReadFile(path)
	if err != nil && !errors.Is(err, os.ErrNotExist) {
		return err
	}

	doc := string(old)
	i := strings.Index(doc, begin)
	j := strings.Index(doc, end)
	if i < 0 || j < i {
		doc += section
	} else {
		doc = doc[:i] + section + doc[j+len(end):]
	}
	return os.WriteFile(path, []byte(doc), 0o644)
}

// formatLatency formats d for a table. From 100 µs up, it rounds to 10 µs.
func formatLatency(d time.Duration) string {
	if d < 100*time.Microsecond {
		return d.String()
	}
	return d.Round(10 * time.Microsecond).String()
}

// origin describes the machine, date and commit of the measurements.
func origin(ctx context.Context) string {
	machine := fmt.Sprintf("%d CPUs, %s, %s", runtime.NumCPU(), runtime.Version(), time.Now().UTC().Format(time.DateOnly))
	commit, err := exec.CommandContext(ctx, "git", "rev-parse", "--short=8", "HEAD").Output()
	if err != nil { // a source archive has no history
		return machine
	}

	text := machine + ", commit " + strings.TrimSpace(string(commit))

	// Ignore docs, because the run itself rewrites the results page.
	if exec.CommandContext(ctx, "git", "diff", "--quiet", "HEAD", "--", ":/", ":(top,exclude)docs").Run() != nil {
		text += " with changes"
	}
	return text
}

// notes collects the results that are reported as paragraphs instead of table rows.
type notes struct{ text strings.Builder }

// note adds a paragraph.
func (n *notes) note(format string, args ...any) {
	fmt.Printf("holdfast  "+format+"\n", args...)
	fmt.Fprintf(&n.text, format+"\n\n", args...)
}
