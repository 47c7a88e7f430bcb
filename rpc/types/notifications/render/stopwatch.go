package render

import (
	"context"
	"errors"
	"runtime"
	"time"
)

const (
	// renderTimeout limits how long rendering one message, or one Check call, may take. It is needed because maxSteps and maxExecutedBytes
	// do not cover the work inside Go's built-in functions, such as comparing long strings.
	renderTimeout = time.Second
	// Work is measured in ticks: one for each write or step (a loop iteration or template call), plus one for every bytesPerTick bytes of
	// source in a step. The clock is read once every ticksPerClockRead ticks, so rendering a small text never reads it.
	ticksPerClockRead, bytesPerTick = 64, 64
	// maxClockInterval caps the time counted between two clock reads, so that a stalled process does not fail a message.
	maxClockInterval = renderTimeout / 4
	// timeSlice is how long a rendering runs before it needs one of the Scheduler's concurrency slots, and how long it may then hold that
	// slot.
	timeSlice = 2 * time.Millisecond
)

var errSlow = errors.New("the template takes too long for these variables")

// Scheduler keeps slow renderings from using all processors of a node. They share a few concurrency slots round-robin, so a slow rendering
// waits only for the time slices of the others, not for them to finish. Fast renderings need no slot. It is safe for concurrent use.
type Scheduler struct{ slots chan struct{} }

// NewScheduler returns a Scheduler with a slot for every four processors, and at least one.
func NewScheduler() *Scheduler {
	return &Scheduler{slots: make(chan struct{}, max(runtime.GOMAXPROCS(0)/4, 1))}
}

// stopwatch measures the rendering time of one Validate, Render or Check call, excluding the time spent waiting for a concurrency slot.
type stopwatch struct {
	ctx       context.Context
	scheduler *Scheduler
	hasSlot   bool

	ticks         int
	lastClockRead time.Time
	elapsed       time.Duration
	// sliceStart is the value of elapsed when the current time slice began.
	sliceStart time.Duration
}

// start returns a stopwatch. The caller must call releaseSlot when it is done.
func (s *Scheduler) start(ctx context.Context) *stopwatch { return &stopwatch{ctx: ctx, scheduler: s} }

// tick records count units of work. It returns errSlow after renderTimeout, and blocks for a slot when a time slice ends.
func (s *stopwatch) tick(count int) error {
	s.ticks += count
	if s.ticks < ticksPerClockRead {
		return nil
	}
	s.ticks = 0

	now := time.Now()
	if !s.lastClockRead.IsZero() {
		s.elapsed += min(now.Sub(s.lastClockRead), maxClockInterval)
	}
	s.lastClockRead = now

	switch {
	case s.elapsed > renderTimeout:
		return errSlow
	case s.elapsed-s.sliceStart >= timeSlice:
		return s.nextSlice()
	}
	return nil
}

// nextSlice releases the slot and queues for it again, behind the other slow renderings.
func (s *stopwatch) nextSlice() error {
	s.releaseSlot()
	if err := s.ctx.Err(); err != nil {
		return err
	}

	select {
	case s.scheduler.slots <- struct{}{}:
		s.hasSlot = true
	case <-s.ctx.Done():
		return s.ctx.Err()
	}

	s.sliceStart = s.elapsed
	s.lastClockRead = time.Now()
	return nil
}

func (s *stopwatch) releaseSlot() {
	if s.hasSlot {
		<-s.scheduler.slots
		s.hasSlot = false
	}
}
