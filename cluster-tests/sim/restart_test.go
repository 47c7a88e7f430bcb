package sim

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// Each node is stopped as soon as the previous one is ready again, although that one may still lack entries. When the
// leader is stopped last, these replicas must form a majority.
func TestRollingRestartsInterruptWritesOnlyBriefly(t *testing.T) {
	testenv.Slow(t)
	for name, tc := range map[string]struct {
		end func(*server) error
		gap time.Duration // the longest time without a response that a caller may see
	}{
		"stopped": {(*server).stop, 1500 * time.Millisecond},
		"killed":  {func(s *server) error { s.kill(); return nil }, 5 * time.Second}, // with an election
	} {
		t.Run(name, func(t *testing.T) {
			underLoad(t, func(ctx context.Context, c *Cluster) {
				time.Sleep(10 * time.Second) // until leadership is balanced
				end := steadyLoad(ctx, t, c, tc.gap)

				last := c.leader(1)
				servers := slices.DeleteFunc(slices.Clone(c.list()), func(s *server) bool { return s == last })
				for _, s := range append(servers, last) {
					if err := tc.end(s); err != nil {
						t.Error(err)
					}

					time.Sleep(8 * time.Second)
					s.start()

					for c.checkHealth() != nil {
						time.Sleep(10 * time.Millisecond)
					}
				}

				end()
			})
		})
	}
}

// SDKs keep their streams open. A node that stops closes them, so it does not need its whole grace period of two seconds.
func TestOpenStreamsDoNotDelayAStop(t *testing.T) {
	underLoad(t, func(ctx context.Context, c *Cluster) {
		s := c.leader(1)
		begin := time.Now()
		if err := s.stop(); err != nil {
			t.Error(err)
		}

		if took := time.Since(begin); took > 1900*time.Millisecond {
			t.Errorf("the stop took %v, want less than the grace period", took)
		}

		s.start()
		if err := c.WaitHealthy(ctx); err != nil {
			t.Error(err)
		}
	})
}

// steadyLoad starts callers that write until end is called. Each must get a response within the gap, and no call may
// fail.
func steadyLoad(ctx context.Context, t *testing.T, c *Cluster, gap time.Duration) (end func()) {
	cl, err := c.Dial(ctx, "10.0.2.1")
	if err != nil {
		t.Fatal(err)
	}

	loaded, stop := context.WithCancel(ctx)
	var working sync.WaitGroup
	for i := range 4 {
		working.Go(func() {
			for last := time.Now(); loaded.Err() == nil; time.Sleep(20 * time.Millisecond) {
				call, cancel := context.WithTimeout(ctx, 10*time.Second)
				_, err := cl.Limits().Check(call, limits.Request{Client: fmt.Sprintf("steady-%d", i)})
				cancel()

				now := time.Now()
				if took := now.Sub(last); err != nil || took > gap {
					t.Errorf("caller %d: %v without a response, %v", i, took, err)
				}
				last = now
			}
		})
	}

	return func() {
		stop()
		working.Wait()
		if err := cl.Close(); err != nil {
			t.Error(err)
		}
	}
}
