package sleep

import (
	"testing"
	"testing/synctest"
	"time"
)

// pacedDuration returns how long a second of background work takes, while calls complete with the given latency. With 0, there are none.
func pacedDuration(p *Pacer, latency time.Duration, stop <-chan struct{}) time.Duration {
	begin := time.Now()
	pause := p.Start()
	for range 1000 {
		if latency > 0 {
			p.Observe(latency)
		}
		time.Sleep(time.Millisecond)
		pause(stop)
	}
	return time.Since(begin)
}

func TestPacerSlowsWorkByForegroundLatency(t *testing.T) {
	stopped := make(chan struct{})
	close(stopped)

	for _, test := range []struct {
		name          string
		pacer         *Pacer
		latency, want time.Duration
		stop          <-chan struct{}
	}{
		{name: "no calls", pacer: new(Pacer), want: time.Second},
		{name: "fast calls", pacer: new(Pacer), latency: time.Millisecond, want: 1500 * time.Millisecond},
		{name: "slower calls", pacer: new(Pacer), latency: 6 * time.Millisecond, want: 4 * time.Second},
		{name: "the work keeps a fifth of its speed", pacer: new(Pacer), latency: time.Minute, want: 5 * time.Second},
		{name: "stopped", pacer: new(Pacer), latency: time.Minute, stop: stopped, want: time.Second},
		{name: "nil", latency: time.Minute, want: time.Second},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				if got := pacedDuration(test.pacer, test.latency, test.stop); got != test.want {
					t.Errorf("a second of work took %v, want %v", got, test.want)
				}
			})
		})
	}
}

func TestPacerForgetsOneSlowCall(t *testing.T) {
	for name, later := range map[string]time.Duration{"no later calls": 0, "fast later calls": time.Microsecond} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var p Pacer
				p.Observe(time.Minute)

				if got := pacedDuration(&p, later, nil); got < time.Second+latencyWindow/4 || got > time.Second+latencyWindow {
					t.Errorf("a second of work took %v, want pauses only at first", got)
				}
			})
		})
	}
}
