package sender

import (
	"strconv"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

type metrics struct {
	attempts, unsent *prometheus.CounterVec
	delay            *prometheus.HistogramVec
}

func newMetrics(env serve.Env) metrics {
	m := metrics{
		attempts: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_notifications_attempts_total", Help: "Attempts to send a message, by their outcome.",
		}, []string{"channel", "outcome"}),
		unsent: prometheus.NewCounterVec(prometheus.CounterOpts{
			Name: "holdfast_notifications_unsent_total", Help: "Deliveries that were given up when they were due, such as capped or expired ones.",
		}, []string{"channel", "reason"}),
		delay: prometheus.NewHistogramVec(prometheus.HistogramOpts{
			Name: "holdfast_notifications_delay_seconds", Help: "Time from when a delivery was due until its attempt began.",
			Buckets: []float64{0.01, 0.05, 0.25, 1, 5, 30, 300, 3600},
		}, []string{"priority"}),
	}
	env.Register(m.attempts, m.unsent, m.delay)

	for _, channel := range pb.Channels() { // export the series at 0, so that alerts see their first increase
		for _, reason := range []string{machine.ReasonExpired, machine.ReasonTemplate, machine.ReasonTooLarge} {
			m.unsent.WithLabelValues(channel, reason)
		}
	}
	return m
}

func (t *term) observeDelay(d *delivery) {
	t.metrics.delay.WithLabelValues(strconv.Itoa(int(d.plan.Priority))).Observe(serve.Seconds(max(0, t.now()-d.Due)))
}
