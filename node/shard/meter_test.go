package shard

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestMeterExcludesTimeSpentWaitingForCPU(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var cpu time.Duration
		m := meter{cpuTime: func() time.Duration { return cpu }}
		for range 200 * sampleEvery {
			m.measure(func() {
				cpu += time.Millisecond
				time.Sleep(9 * time.Millisecond)
			})
		}

		if got := time.Duration(m.busy.Load()); got < cpu/2 || got > 2*cpu {
			t.Errorf("got %v of work, want about %v", got, cpu)
		}
	})
}
