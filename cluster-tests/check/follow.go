package check

import (
	"fmt"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Follower records the policy changes that one node sees, reading them the same way the node does. Use a new Follower each
// time the node restarts. It is not safe for concurrent use.
type Follower struct {
	at   uint64
	seen []Change
}

// Read records the changes since the last call. view is a view of the node's catalog.
func (f *Follower) Read(view kv.Reader) error {
	changes, revision, err := catalog.Changes(catalog.View(view), f.at)
	switch {
	case catalog.IsBehind(err):
		f.seen = append(f.seen, Change{Revision: revision, FullSnapshot: true})
		f.at = revision
		return nil
	case err != nil:
		return fmt.Errorf("read changes after revision %d: %w", f.at, err)
	}

	for _, c := range changes {
		f.seen = append(f.seen, Change{Revision: c.Revision, Value: c})
		f.at = c.Revision
	}
	return nil
}

// Seen returns the recorded changes, for Watches.
func (f *Follower) Seen() []Change { return f.seen }

// Revision returns the revision up to which the follower has seen everything.
func (f *Follower) Revision() uint64 { return f.at }

// FollowerAt returns a follower that records only the changes after the given revision.
func FollowerAt(revision uint64) Follower { return Follower{at: revision} }
