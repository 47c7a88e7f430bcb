package bench

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/load"
)

func TestCPUTimeIsDividedByTheOperationsBetweenTheReadings(t *testing.T) {
	const s = time.Second
	begin := time.Now()
	first := cpuReading{at: begin, client: 1 * s, nodes: []time.Duration{10 * s, 20 * s}}

	for name, c := range map[string]struct {
		nodes []time.Duration
		want  cpuPerOp
	}{
		"both nodes keep running": {[]time.Duration{11 * s, 23 * s}, cpuPerOp{Servers: 200, Busiest: 150, Client: 50}},
		"one node restarts":       {[]time.Duration{11 * s, 1 * s}, cpuPerOp{Client: 50}},
	} {
		last := cpuReading{at: begin.Add(2 * s), client: 2 * s, nodes: c.nodes}
		m := cpuMeter{nodes: make([]*conn.Transfer, 2), readings: []cpuReading{first, last}}
		if got := m.perOp(load.Result{Ops: 20_000, PerSecond: 10_000}); got != c.want {
			t.Errorf("%s: got %+v, want %+v", name, got, c.want)
		}
	}
}
