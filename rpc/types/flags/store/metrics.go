package store

import (
	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

type metrics struct {
	watchers           prometheus.Gauge
	snapshots, retries prometheus.Counter
}

func (s *Store) registerMetrics(env serve.Env) {
	s.metrics = metrics{
		watchers:  prometheus.NewGauge(prometheus.GaugeOpts{Name: "holdfast_flag_watchers", Help: "Open watches of flag sets."}),
		snapshots: env.NewCounter("holdfast_flag_snapshots_total", "Whole flag sets sent to watchers."),
		retries:   env.NewCounter("holdfast_flag_write_retries_total", "Writes that were validated again because of a concurrent write."),
	}

	used := func(name, help string, get func(*pb.Capacity) int64) prometheus.Collector {
		return prometheus.NewGaugeFunc(prometheus.GaugeOpts{Name: name, Help: help}, func() float64 {
			totals, _ := s.currentTotals()
			return float64(get(totals.GetUsed()))
		})
	}

	env.Register(
		s.metrics.watchers,
		used("holdfast_flag_sets", "Flag sets.", (*pb.Capacity).GetSets),
		used("holdfast_flag_items", "Flags, segments and settings in all sets.", (*pb.Capacity).GetItems),
		used("holdfast_flag_definition_bytes", "Size of all current definitions.", (*pb.Capacity).GetBytes),
		used("holdfast_flag_history_bytes", "Size of all stored versions at the last write.", (*pb.Capacity).GetHistoryBytes),
		prometheus.NewCounterFunc(prometheus.CounterOpts{Name: "holdfast_flag_revisions_total", Help: "Revisions of all sets that this node has."}, func() float64 {
			totals, _ := s.currentTotals()
			return float64(totals.GetSequence())
		}),
	)
}
