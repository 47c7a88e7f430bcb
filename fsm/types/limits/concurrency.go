package limits

import (
	"encoding/binary"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// concurrency is a semaphore that counts the concurrency slots in use. Each take records its slots in a hold, which lasts until
// the client releases it or it expires, so a client that crashes does not leak its slots.
type concurrency struct {
	inUse int64
}

func (c *concurrency) advance(*Params, fsm.Time, int64) {}

func (c *concurrency) free(p *Params) int64 { return int64(p.Rate) - c.inUse }

func (c *concurrency) take(_ fsm.Time, n int64) { c.inUse += n }

func (c *concurrency) give(_ fsm.Time, n int64) { c.inUse = max(c.inUse-n, 0) }

// credit does nothing, because slots are freed only when their hold is released or expires.
func (c *concurrency) credit(fsm.Time, int64) {}

func (c *concurrency) used(*Params) int64 { return c.inUse }

// carried returns 0, because slots in use do not carry over to an algorithm that counts tokens.
func (c *concurrency) carried(fsm.Time, fsm.Time) int64 { return 0 }

// ready returns the time at which enough holds will have expired for n slots to be free. Clients may release them earlier.
func (c *concurrency) ready(p *Params, now fsm.Time, n int64, holds []hold) fsm.Time {
	if n > int64(p.Rate) {
		return Never
	}

	free := c.free(p)
	for i := 0; free < n && i < len(holds); i++ {
		free += int64(holds[i].n)
		now = holds[i].until
	}
	return now
}

func (c *concurrency) unusedAt(_ *Params, now fsm.Time) fsm.Time { return now } // the holds keep the row alive

func (c *concurrency) charged(expires fsm.Time, _ int64) fsm.Time { return expires } // slots cannot be charged

func (c *concurrency) lease(*Params, fsm.Time, fsm.Time) (fsm.Time, fsm.Time, bool) {
	return 0, 0, false
}

func (c *concurrency) append(dst []byte, _ fsm.Time) []byte {
	return binary.AppendUvarint(dst, uint64(c.inUse))
}

func (c *concurrency) decode(d *wire.Decoder, _ fsm.Time) {
	c.inUse = d.InRange(0, 1<<40)
}
