package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/load"
)

// cpuPerOp is the CPU time per successful operation, in microseconds. A value is 0 if it is unknown.
type cpuPerOp struct {
	Servers float64 `json:"server_cpu_us,omitempty"`       // all nodes together, including their other work
	Busiest float64 `json:"busiest_node_cpu_us,omitempty"` // the node that used the most
	Client  float64 `json:"client_cpu_us,omitempty"`       // this process
}

func (c cpuPerOp) addTo(t *cli.Table) {
	format := func(micros float64) string {
		if micros == 0 {
			return "-"
		}
		return fmt.Sprintf("%gµs", micros)
	}

	t.Header = append(t.Header, "server cpu/op", "client cpu/op")
	t.Rows[0] = append(t.Rows[0], format(c.Servers), format(c.Client))
}

// cpuMeter measures the CPU usage of the nodes and of this process between two calls of read. It is not safe for concurrent use.
type cpuMeter struct {
	nodes    []*conn.Transfer
	readings []cpuReading
	err      error // why the CPU time of the nodes is unknown
}

// cpuReading is the CPU time that each process has used since its start.
type cpuReading struct {
	at     time.Time
	client time.Duration
	nodes  []time.Duration
}

func newCPUMeter(cl *client.Client) *cpuMeter {
	return &cpuMeter{nodes: conn.Of(cl.Conn()).NewTransferPerNode()}
}

// scrapeTimeout limits the request for a node's metrics.
const scrapeTimeout = 2 * time.Second

// read takes a reading.
func (m *cpuMeter) read(ctx context.Context) {
	ctx, cancel := context.WithTimeout(ctx, scrapeTimeout)
	defer cancel()

	reading := cpuReading{at: time.Now(), client: processTime(), nodes: make([]time.Duration, len(m.nodes))}
	var scrapes errgroup.Group
	for i, node := range m.nodes {
		scrapes.Go(func() (err error) {
			reading.nodes[i], err = nodeTime(ctx, node)
			return err
		})
	}

	if err := scrapes.Wait(); err != nil {
		m.err = err
	}
	m.readings = append(m.readings, reading)
}

// nodeTime returns the CPU time of a node's process, from its metrics.
func nodeTime(ctx context.Context, node *conn.Transfer) (time.Duration, error) {
	resp, err := node.Send(ctx, http.MethodGet, "/metrics", nil, nil, 0)
	if err != nil {
		return 0, err
	}
	defer resp.Body.Close()

	text, err := io.ReadAll(resp.Body)
	if err != nil {
		return 0, err
	}

	var seconds float64
	_, value, _ := strings.Cut(string(text), "\nprocess_cpu_seconds_total ")
	if _, err := fmt.Sscan(value, &seconds); err != nil {
		return 0, errors.New("a node does not export process_cpu_seconds_total")
	}
	return time.Duration(seconds * float64(time.Second)), nil
}

// perOp divides the CPU usage between the two readings by the throughput of the run.
func (m *cpuMeter) perOp(measured load.Result) (result cpuPerOp) {
	if len(m.readings) < 2 || measured.Ops == 0 {
		return result
	}

	first := m.readings[0]
	last := m.readings[1]
	ops := measured.PerSecond * last.at.Sub(first.at).Seconds()
	micros := func(used time.Duration) float64 { return math.Round(float64(used)/ops/10) / 100 }

	result.Client = micros(last.client - first.client)
	if m.err != nil {
		return result
	}

	var total, busiest time.Duration
	for i := range m.nodes {
		used := last.nodes[i] - first.nodes[i]
		if used < 0 { // the node has restarted
			return result
		}
		total += used
		busiest = max(busiest, used)
	}

	result.Servers = micros(total)
	result.Busiest = micros(busiest)
	return result
}
