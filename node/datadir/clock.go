package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"time"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

const clockFile = "clock.json"

// clockOffset is the content of the clock file: the offset of the correct time from this node's clock.
type clockOffset struct {
	AheadMillis int64 `json:"right_time_ahead_ms"`
}

// SaveClockOffset persists the node's clock offset, which is how far the correct time was ahead of the node's clock.
func (d *Dir) SaveClockOffset(ahead time.Duration) error {
	b, err := json.Marshal(clockOffset{AheadMillis: ahead.Milliseconds()})
	if err != nil {
		return err
	}
	return privatefile.Replace(d.disk, d.options.Path, clockFile, append(b, '\n'))
}

// LoadClockOffset returns the persisted clock offset. It is 0 if the clock was correct or if no offset is stored.
func (d *Dir) LoadClockOffset() (ahead time.Duration, err error) {
	path := d.path(clockFile)
	b, err := readFile(d.disk, path)
	if errors.Is(err, fs.ErrNotExist) {
		return 0, nil
	}
	if err != nil {
		return 0, fmt.Errorf("read %s: %w", path, err)
	}

	var stored clockOffset
	if err := json.Unmarshal(b, &stored); err != nil {
		return 0, fmt.Errorf("%s is damaged: %w", path, err)
	}
	return time.Duration(stored.AheadMillis) * time.Millisecond, nil
}
