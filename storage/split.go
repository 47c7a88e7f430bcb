package storage

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// Splits are lazy, so that a large shard does not block while its rows are copied. Split only records that a row move has
// begun. The two resulting shards, the parent and the child, are called the halves. The rows of both are initially stored
// under the parent's key prefix, and readers apply kv.DivideFunc to them on the fly (see splitread.go).
//
// A key is settled once DivideFunc has been applied to it on disk: from then on each half reads and writes the key under its
// own prefix. Keys are settled in two ways:
//
//   - A background goroutine settles all keys in ascending order, and persists a cursor as it goes.
//   - A write to a key at or after the cursor first settles that key, and stores a mark (a row that flags the key as
//     settled) in the same batch. The mark prevents the new value from being divided again.
//
// A key is therefore settled if and only if it is below the cursor or has a mark. When the cursor reaches the end, the
// progress record and the marks are deleted.

// The state of all moves is stored under two reserved group IDs.
const (
	// groupMoves holds one progress record per move, keyed by the child's prefix; see move.record.
	groupMoves = 1<<24 - 3

	// groupMarks holds the marks, keyed by the child's prefix and the marked key. The values are empty.
	groupMarks = 1<<24 - 2
)

const (
	// moveHeaderBytes is the length of a progress record without its cursor.
	moveHeaderBytes = 7

	// stepKeys and stepBytes limit how much one step of the move (one committed batch) settles. They are small because writes
	// to both halves are blocked during a step.
	stepKeys  = 1024
	stepBytes = 1 << 20

	// pauseFactor is the ratio of the pause after a background step to the duration of that step.
	pauseFactor = 3
)

// move is the background row move that follows a split. A shard takes part in at most one move at a time.
type move struct {
	parent, child *Shard
	at            uint16
	discard       bool
	divide        kv.DivideFunc

	sem    chan struct{} // binary semaphore that serializes writes to both halves and guards the fields below
	cursor []byte        // all keys below the cursor are settled
	done   bool
	err    error // sticky: once set, all writes to both halves fail
}

func (m *move) lock()   { m.sem <- struct{}{} }
func (m *move) unlock() { <-m.sem }

// newMove creates a move and registers it for the shards that take part in it.
func (e *Engine) newMove(parent uint32, s *kv.Split) *move {
	m := &move{parent: e.Shard(parent), child: e.Shard(s.Child), at: s.At, discard: s.Discard, divide: s.Divide, sem: make(chan struct{}, 1)}
	e.moves.Store(parent, m)
	if !s.Discard {
		e.moves.Store(s.Child, m)
	}

	e.splits.Add(1)
	return m
}

// recordKey returns the database key of the move's progress record.
func (m *move) recordKey() []byte { return slices.Concat(spanStart(groupMoves), m.child.prefix) }

// markKey returns the database key of the mark for key.
func (m *move) markKey(key []byte) []byte {
	return slices.Concat(spanStart(groupMarks), m.child.prefix, key)
}

// record encodes the progress record: the parent's group ID (4 bytes), the split slot (2), the discard flag (1) and the
// cursor. Integers are big-endian.
func (m *move) record() []byte {
	b := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint32(nil, m.parent.group), m.at)
	var discard byte
	if m.discard {
		discard = 1
	}
	return append(append(b, discard), m.cursor...)
}

// resumeMoves restarts the moves that were in progress when the database was last closed.
func (e *Engine) resumeMoves() error {
	it, err := e.Shard(groupMoves).iter(e.db, nil, nil)
	if err != nil {
		return err
	}
	defer it.Close()

	for it.Next() {
		key := it.Key()
		v := it.Value()
		if len(key) != prefixBytes || len(v) < moveHeaderBytes {
			return fmt.Errorf("%w: malformed split progress record", ErrCorrupt)
		}
		if e.opts.Divide == nil {
			return errors.New("storage: a split is under way, and Options.Divide is not set")
		}

		m := e.newMove(binary.BigEndian.Uint32(v), &kv.Split{
			Child:   binary.BigEndian.Uint32(append([]byte{0}, key...)),
			At:      binary.BigEndian.Uint16(v[4:]),
			Discard: v[6] != 0,
			Divide:  e.opts.Divide,
		})
		m.cursor = bytes.Clone(v[moveHeaderBytes:])
		if !e.opts.ReadOnly {
			e.background.Go(m.run)
		}
	}

	return it.Err()
}

// move returns the move that the shard takes part in, or nil.
func (s *Shard) move() *move {
	stored, _ := s.engine.moves.Load(s.group)
	m, _ := stored.(*move)
	return m
}

// SplitInProgress reports whether the rows of the shard's last split are still being moved. Size is inaccurate during that time.
// Split, Export, Destroy and Install.Apply first finish the move, which takes time proportional to the shard's size.
func (s *Shard) SplitInProgress() bool { return s.move() != nil }

// Split divides the shard atomically and durably. Both halves are usable when it returns; the rows are moved in the
// background. All of the shard's batches must have been committed. Unless split.Discard is set, the child must be empty
// and not in use.
func (s *Shard) Split(split kv.Split) error {
	if err := s.finishMove(context.Background()); err != nil {
		return err
	}

	m := s.engine.newMove(s.group, &split)
	m.lock()
	defer m.unlock()

	p := s.engine.db.NewBatch()
	defer p.Close()

	// Write the progress record and the initial rows of both halves in one batch. Like any other write during a move,
	// these rows need their keys settled first.
	err := p.Set(m.recordKey(), m.record(), nil)
	for _, row := range slices.Concat(split.Lower, split.Upper) {
		err = errors.Join(err, m.ensureSettled(p, row.Key))
	}

	for _, row := range split.Lower {
		err = errors.Join(err, p.Set(slices.Concat(s.prefix, row.Key), row.Value, nil))
	}

	if !split.Discard {
		for _, row := range split.Upper {
			err = errors.Join(err, p.Set(slices.Concat(m.child.prefix, row.Key), row.Value, nil))
		}
	}

	if err == nil {
		err = p.Commit(pebble.Sync)
	}
	if err != nil {
		m.err = fmt.Errorf("split group %d: %w", s.group, err)
		return m.err
	}

	s.engine.background.Go(m.run)
	return nil
}

// ensureSettled adds to p the writes that settle and mark key, unless key is already settled. The caller must hold the
// move's lock until p is committed.
func (m *move) ensureSettled(p *pebble.Batch, key []byte) error {
	if m.done || m.err != nil {
		return m.err
	}

	db := m.parent.engine.db
	settled, err := m.isSettled(db, m.cursor, key)
	if err != nil {
		return err
	}
	if settled {
		return nil
	}

	// A key that does not exist yet needs a mark too, or the value that is about to be written would be divided.
	value, err := getCopy(db, slices.Concat(m.parent.prefix, key))
	if err == nil {
		err = m.settle(p, key, value)
	}
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return err
	}
	return p.Set(m.markKey(key), nil, nil)
}

// settle adds to p the writes that apply DivideFunc to one of the parent's rows.
func (m *move) settle(p *pebble.Batch, key, value []byte) (err error) {
	stays, inherited, moves := m.divide(m.at, key, value)
	if moves && !m.discard {
		err = p.Set(slices.Concat(m.child.prefix, key), inherited, nil)
	}
	if !stays {
		err = errors.Join(err, p.Delete(slices.Concat(m.parent.prefix, key), nil))
	}
	return err
}

// run settles all keys in the background, until the move is done or the engine closes. It sleeps for about three
// quarters of the time, to leave CPU and disk bandwidth for client requests.
func (m *move) run() {
	e := m.parent.engine
	for pause := time.Duration(0); ; {
		select {
		case <-e.closing:
			return
		case <-time.After(min(max(pause, time.Millisecond), time.Second)):
		}

		begin := time.Now()
		done, err := m.step()
		if err != nil {
			e.opts.OnFatal(err)
			return
		}
		if done {
			return
		}
		pause = pauseFactor * time.Since(begin)
	}
}

// finishMove runs the shard's move, if any, to completion without pausing.
func (s *Shard) finishMove(ctx context.Context) error {
	for m := s.move(); m != nil && ctx.Err() == nil; {
		done, err := m.step()
		if err != nil {
			return err
		}
		if done {
			return nil
		}
	}
	return ctx.Err()
}

// step settles the next range of keys and reports whether the move is done.
func (m *move) step() (bool, error) {
	m.lock()
	defer m.unlock()

	if m.done || m.err != nil {
		return m.done, m.err
	}
	if err := m.advance(); err != nil {
		m.err = fmt.Errorf("move rows from group %d to %d: %w", m.parent.group, m.child.group, err)
	}
	return m.done, m.err
}

// advance settles up to stepKeys keys or about stepBytes of values, and commits them together with the new cursor. The
// caller must hold the move's lock.
func (m *move) advance() error {
	e := m.parent.engine
	it, err := m.scan(e.db, m.cursor, m.cursor, nil)
	if err != nil {
		return err
	}
	defer it.Close()

	p := e.db.NewBatch()
	defer p.Close()

	for keys, size := 0, 0; it.Next(); keys++ {
		if keys == stepKeys || size >= stepBytes {
			m.cursor = bytes.Clone(it.Key())
			if err := errors.Join(it.Err(), p.Set(m.recordKey(), m.record(), nil)); err != nil {
				return err
			}
			return p.Commit(pebble.NoSync)
		}

		size += len(it.Value())
		if !it.settled {
			if err := m.settle(p, it.Key(), it.Value()); err != nil {
				return err
			}
		}
	}

	// All keys are settled, so the progress record and the marks are no longer needed.
	if err := errors.Join(it.Err(), p.Delete(m.recordKey(), nil), p.DeleteRange(m.markKey(nil), m.marksEnd(), nil)); err != nil {
		return err
	}

	// This commit must be synced. Either half may be excised next, and an excise bypasses the write-ahead log. Without the
	// sync, a crash could preserve the excise but lose this earlier commit.
	if err := p.Commit(pebble.Sync); err != nil {
		return err
	}

	m.done = true
	e.moves.CompareAndDelete(m.parent.group, m)
	e.moves.CompareAndDelete(m.child.group, m)
	return nil
}
