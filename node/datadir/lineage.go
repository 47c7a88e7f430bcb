package datadir

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"

	"github.com/holdfastdb/holdfast/node/lineage"
	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// LineageFile is the name of the file with the lineage.Record.
const LineageFile = "lineage.json"

// SaveLineage persists the node's lineage record: its own history and the latest progress that it has seen from each peer. Nodes use
// it to detect a rolled-back data directory.
func (d *Dir) SaveLineage(r lineage.Record) error {
	b, err := json.Marshal(r)
	if err != nil {
		return err
	}
	return privatefile.Replace(d.disk, d.options.Path, LineageFile, append(b, '\n'))
}

// LoadLineage returns the persisted lineage record, or the zero value if there is none.
func (d *Dir) LoadLineage() (r lineage.Record, _ error) {
	path := d.path(LineageFile)
	b, err := readFile(d.disk, path)
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	}
	if err != nil {
		return r, fmt.Errorf("read %s: %w", path, err)
	}
	if err := json.Unmarshal(b, &r); err != nil {
		return r, fmt.Errorf("%s is damaged: %w: %s", path, err, AdviceLost)
	}
	return r, nil
}

// CheckPresent returns an error if the directory, or a part of it, was deleted or moved. Writes to open files would still
// succeed in that case, but would be lost at the next start.
func (d *Dir) CheckPresent() error {
	for _, name := range []string{identityFile, stateDir, raftDir, catalogDir} {
		if _, err := d.disk.Stat(d.path(name)); errors.Is(err, fs.ErrNotExist) {
			return fmt.Errorf("%s was deleted or moved while the node was running: %s", d.path(name), AdviceLost)
		}
	}
	return nil
}
