package node

import (
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/manifest"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// The parts of a data directory belong together: the logs hold the votes and entries that the node in the identity file
// has promised to keep, and the state is computed from them. A missing part must not be created again under the same
// identity. The node could vote twice in a term, and acknowledged entries could be lost although a majority of nodes is
// up.

// part is a directory inside the data directory.
type part struct {
	name string
	bolt bool
}

const stateDir, raftDir, catalogDir = "state", "raft", "catalog"

func (n *Node) parts() []part {
	// BoltDB needs real files. With another file system the catalog uses the same log format as the shards.
	return []part{{stateDir, false}, {raftDir, n.cfg.BoltLog}, {catalogDir, n.cfg.FS == nil}}
}

const adviceLost = "restore it; if it is lost, delete the whole data directory and start with --join, so that the node joins the cluster as a new one"

// checkDir returns an error if a part of the data directory is missing. found says whether the directory has an
// identity.
func (n *Node) checkDir(filesystem vfs.FS, found bool) error {
	dir := n.cfg.Dir
	for _, p := range n.parts() {
		path := filesystem.PathJoin(dir, p.name)
		there, err := p.exists(filesystem, path)
		switch {
		case err != nil:
			return fmt.Errorf("data directory %s: %w", dir, err)
		case there && !found: // the identity is written before anything else
			return fmt.Errorf("data directory %s has data in %s, but no identity: %s is missing: %s", dir, p.name, identityFile, adviceLost)
		case !there && n.identity.ClusterID != "": // the cluster id is written after all parts exist
			return fmt.Errorf("%s is missing or empty, but according to %s this node is a member of cluster %s and may have voted: %s",
				path, identityFile, n.identity.ClusterID, adviceLost)
		}
	}
	return nil
}

func (p part) exists(filesystem vfs.FS, path string) (bool, error) {
	if p.bolt {
		if p.name == catalogDir {
			path = filesystem.PathJoin(path, fmt.Sprintf("group-%d.db", catalogGroup))
		}
		_, err := filesystem.Stat(path)
		if errors.Is(err, fs.ErrNotExist) {
			return false, nil
		}
		return err == nil, err
	}
	found, err := pebble.Peek(path, filesystem)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	if err != nil {
		return false, fmt.Errorf("look into %s: %w", path, err)
	}
	return found.Exists, nil
}

// explained adds advice to an error that reports damaged data.
func (n *Node) explained(err error) error {
	if !damaged(err) {
		return err
	}
	return fmt.Errorf("%w: the data directory %s is damaged: delete the whole directory and start with --join, so that "+
		"the node joins the cluster as a new one and gets its data from the others", err, n.cfg.Dir)
}

// damaged reports whether an error means that data on disk is not what was written.
func damaged(err error) bool {
	if errors.Is(err, pebble.ErrCorruption) || errors.Is(err, raftlog.ErrCorrupt) || errors.Is(err, storage.ErrCorrupt) || errors.Is(err, manifest.ErrCorrupt) ||
		errors.Is(err, crypt.ErrCorrupt) {
		return true
	}
	return err != nil && slices.ContainsFunc(damageWords, func(words string) bool { return strings.Contains(err.Error(), words) })
}

// damageWords identify damage for which Pebble has no error value. Pebble logs the first one when it finds damage
// later, and returns the others when it opens a database.
var damageWords = []string{"on-disk corruption", "malformed manifest", "object size mismatch", "unknown to the objstorage provider"}

// checkLog returns an error if the log of a group is empty although the group has a state. A log that was ever written
// contains at least a term. The exception is a child that has only the state of its split: it gets the term of that entry.
func checkLog(group uint32, log raftlog.Log, state *storage.Shard) error {
	view := state.View()
	applied, err := fsm.ReadApplied(view)
	_ = view.Close()
	if err != nil {
		return fmt.Errorf("group %d: %w", group, err)
	}
	term, err := log.GetUint64([]byte("CurrentTerm")) // the key of the Raft library
	if err != nil {
		return fmt.Errorf("read the term of group %d: %w", group, err)
	}
	if applied.Half.Upper && applied.Index == applied.Half.Index && term < applied.Term {
		return log.SetUint64([]byte("CurrentTerm"), applied.Term)
	}
	if term == 0 && applied.Index > 0 {
		return fmt.Errorf("the Raft log of group %d is empty, but its state is at entry %d: %s", group, applied.Index, adviceLost)
	}
	return nil
}
