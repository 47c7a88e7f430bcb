package conn_test

import (
	"errors"
	"math"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
)

func TestFloatSecondsRoundsAwayFromZero(t *testing.T) {
	for d, want := range map[time.Duration]float64{
		0:                             0,
		time.Nanosecond:               0.001,
		-time.Nanosecond:              -0.001,
		1500 * time.Millisecond:       1.5,
		time.Second + time.Nanosecond: 1.001,
	} {
		if got := conn.FloatSeconds(d); got != want {
			t.Errorf("FloatSeconds(%v) = %v, want %v", d, got, want)
		}
	}
}

func TestCeilSecondsRoundsUpAndChecksTheRange(t *testing.T) {
	for d, want := range map[time.Duration]uint32{0: 0, time.Nanosecond: 1, time.Second: 1, 1001 * time.Millisecond: 2} {
		if got, err := conn.CeilSeconds("TTL", d); err != nil || got != want {
			t.Errorf("CeilSeconds(%v) = %v, %v, want %v", d, got, err, want)
		}
	}

	for _, d := range []time.Duration{-time.Nanosecond, math.MaxInt64} {
		if got, err := conn.CeilSeconds("TTL", d); !errors.Is(err, conn.ErrInvalid) {
			t.Errorf("CeilSeconds(%v) = %v, %v, want ErrInvalid", d, got, err)
		}
	}
}
