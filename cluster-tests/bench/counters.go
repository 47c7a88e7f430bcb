package main

import (
	"context"
	"fmt"
	"strings"

	"github.com/holdfastdb/holdfast/internal/load"
)

// measureCounters compares increments of the counters data type with rate-limit checks on the same cluster, and with Redis INCR.
func (s *settings) measureCounters(ctx context.Context) error {
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	r, err := startRedis(ctx, s.dir)
	if err != nil {
		return err
	}
	defer r.close()

	counters := h.client.Counters()
	subjects := []struct {
		name   string
		work   load.OpFunc
		rounds []load.Result
	}{
		{name: "Holdfast: add to a counter", work: func(ctx context.Context, _, key int) error {
			_, err := counters.Add(ctx, h.names[key], 1, nil)
			return err
		}},
		{name: "Holdfast: check a rate limit", work: h.check},
		{name: "Redis: INCR", work: func(ctx context.Context, _, key int) error { return r.client.Incr(ctx, h.names[key]).Err() }},
	}

	for _, subject := range subjects {
		fmt.Println(subject.name, "- creating 1,000,000 keys")
		if err := inParallel(manyKeys, func(i int) error { return subject.work(ctx, 0, i) }); err != nil {
			return err
		}
	}

	many := load.Workload{Concurrency: manyCallers, Keys: manyKeys, Warmup: s.warmup, Duration: s.duration}
	for round := range s.rounds {
		for i := range subjects {
			result := many.Run(ctx, subjects[i].work)
			subjects[i].rounds = append(subjects[i].rounds, result)
			fmt.Printf("round %d  %-30s %s\n", round+1, subjects[i].name, describe(result))
		}
	}

	var table strings.Builder
	fmt.Fprintf(&table, "| %d clients, a million keys, median of %d rounds | ops/s | p99 | increments relative to this row |\n| --- | ---: | ---: | ---: |\n", manyCallers, s.rounds)

	for _, subject := range subjects {
		rate := medianOf(subject.rounds, perSecond)
		fmt.Fprintf(&table, "| %s | %.0f | %.1f ms | %.2f× |\n", subject.name, rate, medianOf(subject.rounds, p99)/1e6, medianOf(subjects[0].rounds, perSecond)/rate)
	}

	fmt.Fprintf(&table, "\n%s; %d rounds of %v each; Holdfast with %d shards.\n", s.origin, s.rounds, s.duration, s.shards)
	fmt.Print("\n", table.String())
	if s.out != "" && ctx.Err() == nil {
		return writeSection(s.out, "counters", table.String())
	}
	return ctx.Err()
}
