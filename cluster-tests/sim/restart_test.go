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

// Each node is stopped as soon as the previous node is ready again, even though it may still lack Raft log entries. The
// leader is stopped last, and the restarted replicas must then form a majority.
func TestRollingRestartsInterruptWritesOnlyBriefly(t *testing.T) {
	testenv.Slow(t)
	for name, tc := range map[string]struct {
		end    func(*server) error
		maxGap time.Duration // the longest time without a response that a caller may see
	}{
		"stopped": {(*server).stop, 1500 * time.Millisecond},
		"killed":  {func(s *server) error { s.kill(); return nil }, 5 * time.Second}, // with an election
	} {
		t.Run(name, func(t *testing.T) {
			underLoad(t, func(ctx context.Context, c *Cluster) {
				time.Sleep(10 * time.Second) // until leadership is balanced
				end := steadyLoad(ctx, t, c, tc.maxGap)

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

// SDKs keep their streams open. A stopping node closes those streams itself, instead of waiting for its two-second grace period to expire.
func TestOpenStreamsDoNotDelayStop(t *testing.T) {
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

// steadyLoad starts clients that write until stopLoad is called. The test fails if a call fails, or if a client gets no
// response for longer than maxGap.
func steadyLoad(ctx context.Context, t *testing.T, c *Cluster, maxGap time.Duration) (stopLoad func()) {
	cl, err := c.Dial(ctx, "10.0.2.1")
	if err != nil {
		t.Fatal(err)
	}

	loadCtx, stop := context.WithCancel(ctx)
	var working sync.WaitGroup
	for i := range 4 {
		working.Go(func() {
			for last := time.Now(); loadCtx.Err() == nil; time.Sleep(20 * time.Millisecond) {
				callCtx, cancel := context.WithTimeout(ctx, 10*time.Second)
				_, err := cl.Limits().Check(callCtx, limits.Request{Client: fmt.Sprintf("steady-%d", i)})
				cancel()

				now := time.Now()
				if took := now.Sub(last); err != nil || took > maxGap {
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
