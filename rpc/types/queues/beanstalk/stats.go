package beanstalk

import (
	"context"
	"fmt"
	"maps"
	"os"
	"runtime"
	"slices"
	"strconv"
	"strings"
	"time"

	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

// version is reported by stats. It begins with the beanstalkd release whose protocol this package implements, because some clients check
// that.
const version = "1.12+holdfast"

// maxListedTubes limits how many tube names a scan collects. At this limit, list-tubes fails, and current-tubes in stats stops increasing.
const maxListedTubes = 100_000

// field is a line of a YAML mapping. Many clients split these lines themselves, so values are written as beanstalkd
// writes them, not by a YAML library.
type field struct {
	key   string
	value any
}

func (c *conn) replyFields(fields ...[]field) error {
	text := []byte("---\n")
	for _, f := range slices.Concat(fields...) {
		text = fmt.Appendf(text, "%s: %v\n", f.key, f.value)
	}
	return c.replyWithBody("OK", text)
}

func (c *conn) replyList(names []string) error {
	return c.replyWithBody("OK", []byte("---\n- "+strings.Join(names, "\n- ")+"\n"))
}

func (c *conn) statsJob(ctx context.Context, id uint64) error {
	v, err := c.find(ctx, &state.BeanstalkPeek{Id: id})
	if err != nil {
		return err
	}

	j := v.Job
	return c.replyFields([]field{
		{"id", j.Id}, {"tube", v.Tube.Name}, {"state", strings.ToLower(j.State.String())}, {"pri", j.Priority},
		{"age", j.Age / second}, {"delay", j.Delay / second}, {"ttr", j.Ttr / second}, {"time-left", j.TimeLeft / second}, {"file", 0},
		{"reserves", j.Reserves}, {"timeouts", j.Timeouts}, {"releases", j.Releases}, {"buries", j.Buries}, {"kicks", j.Kicks},
	})
}

func depth(t *state.BeanstalkTube) []field {
	return []field{
		{"current-jobs-urgent", t.Urgent}, {"current-jobs-ready", t.Ready}, {"current-jobs-reserved", t.Reserved},
		{"current-jobs-delayed", t.Delayed}, {"current-jobs-buried", t.Buried},
	}
}

func (c *conn) statsTube(ctx context.Context, name string) error {
	t, err := c.findTube(ctx, name)
	if err != nil {
		return err
	}

	u := c.server.usage.of(name)
	return c.replyFields([]field{{"name", name}}, depth(t), []field{
		{"total-jobs", t.Total}, {"current-using", u.using}, {"current-watching", u.watching}, {"current-waiting", u.waiting},
		{"cmd-delete", t.Deletes}, {"cmd-pause-tube", t.Pauses}, {"pause", t.Pause / second}, {"pause-time-left", t.PauseLeft / second},
	})
}

// scanTubes returns the names of the existing tubes, and their summed statistics.
func (c *conn) scanTubes(ctx context.Context) (names map[string]bool, sum *state.BeanstalkTube, err error) {
	waitCtx, cancel := context.WithTimeout(c.server.servingCtx, callTimeout)
	defer cancel()

	if err := c.server.tubeScans.Acquire(waitCtx, 1); err != nil {
		return nil, nil, err
	}

	defer c.server.tubeScans.Release(1)
	names = c.server.usage.names(maxListedTubes)
	sum = new(state.BeanstalkTube)
	err = c.tubes.each(ctx, func(t *state.BeanstalkTube) {
		if !isIdleTube(t) && len(names) < maxListedTubes {
			names[t.Name] = true
		}

		sum.Urgent += t.Urgent
		sum.Ready += t.Ready
		sum.Reserved += t.Reserved
		sum.Delayed += t.Delayed
		sum.Buried += t.Buried
		sum.Total += t.Total
		sum.Timeouts += t.Timeouts
	})

	return names, sum, err
}

func (c *conn) listTubes(ctx context.Context) error {
	names, _, err := c.scanTubes(ctx)
	if err != nil {
		return err
	}
	if len(names) == maxListedTubes {
		return errOutOfMemory
	}

	delete(names, defaultTube)
	return c.replyList(append([]string{defaultTube}, slices.Sorted(maps.Keys(names))...))
}

func (c *conn) stats(ctx context.Context) error {
	names, sum, err := c.scanTubes(ctx)
	if err != nil {
		return err
	}

	s := c.server
	u := &c.server.usage
	var commands []field
	for _, name := range []string{
		"put", "peek", "peek-ready", "peek-delayed", "peek-buried", "reserve", "reserve-with-timeout", "delete", "release",
		"use", "watch", "ignore", "bury", "kick", "touch", "stats", "stats-job", "stats-tube", "list-tubes", "list-tube-used",
		"list-tubes-watched", "pause-tube",
	} {
		commands = append(commands, field{"cmd-" + name, u.commandCount(name)})
	}

	user, system := cpuTime()
	host, _ := os.Hostname() // empty if it is unknown
	return c.replyFields(depth(sum), commands, []field{
		{"job-timeouts", sum.Timeouts}, {"total-jobs", sum.Total}, {"max-job-size", s.options.MaxJobSize}, {"current-tubes", len(names)},
		{"current-connections", u.connections.Load()}, {"current-producers", u.producers.Load()}, {"current-workers", u.workers.Load()},
		{"current-waiting", u.waiting.Load()}, {"total-connections", u.accepted.Load()},
		{"pid", os.Getpid()}, {"version", strconv.Quote(version)},
		{"rusage-utime", fmt.Sprintf("%.6f", user.Seconds())}, {"rusage-stime", fmt.Sprintf("%.6f", system.Seconds())},
		{"uptime", int64(time.Since(s.started).Seconds())},
		{"binlog-oldest-index", 0}, {"binlog-current-index", 0}, {"binlog-records-migrated", 0}, {"binlog-records-written", 0}, {"binlog-max-size", 0},
		{"draining", false}, {"id", s.id}, {"hostname", host}, {"os", runtime.GOOS}, {"platform", runtime.GOARCH},
	})
}
