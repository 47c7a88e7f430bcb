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

// A split copies nothing at first. The keys of both halves stay under the parent's prefix, and readers divide them as
// they go (splitread.go). A key is settled once each half has its own version of it, or none, under its own prefix. A
// goroutine settles all keys in order. A write to a key that it has not reached settles that key first, and marks it.
//
// Two group numbers that no shard has store the progress.
const (
	groupMoves = 1<<24 - 3 // by child: parent, slot, discard, and the key below which all are settled
	groupMarks = 1<<24 - 2 // by child and key: nothing
)

const (
	moveHeaderBytes = 7
	// Writes of both halves wait for a step of the move, so steps are small.
	stepKeys  = 1024
	stepBytes = 1 << 20
)

// move is a split with keys that are not settled yet. A shard takes part in at most one.
type move struct {
	parent, child *Shard
	at            uint16
	discard       bool
	divide        kv.Divide

	turn   chan struct{} // semaphore for writes to either half; guards the fields below
	cursor []byte
	done   bool
	failed error // nothing is written after an error
}

func (e *Engine) newMove(parent uint32, s *kv.Split) *move {
	m := &move{parent: e.Shard(parent), child: e.Shard(s.Child), at: s.At, discard: s.Discard, divide: s.Divide, turn: make(chan struct{}, 1)}
	e.moves.Store(parent, m)
	if !s.Discard {
		e.moves.Store(s.Child, m)
	}

	e.splits.Add(1)
	return m
}

func (m *move) key() []byte { return slices.Concat(spanStart(groupMoves), m.child.prefix) }

func (m *move) mark(key []byte) []byte {
	return slices.Concat(spanStart(groupMarks), m.child.prefix, key)
}

func (m *move) record() []byte {
	b := binary.BigEndian.AppendUint16(binary.BigEndian.AppendUint32(nil, m.parent.group), m.at)
	var discard byte
	if m.discard {
		discard = 1
	}
	return append(append(b, discard), m.cursor...)
}

// resumeMoves continues the moves that were under way when the database was closed.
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
			return fmt.Errorf("%w: record of a split", ErrCorrupt)
		}
		if e.opts.Divide == nil {
			return errors.New("storage: a split is under way, and Options.Divide is not set")
		}

		m := e.newMove(binary.BigEndian.Uint32(v), &kv.Split{
			Child: binary.BigEndian.Uint32(append([]byte{0}, key...)), At: binary.BigEndian.Uint16(v[4:]), Discard: v[6] != 0, Divide: e.opts.Divide,
		})
		m.cursor = bytes.Clone(v[moveHeaderBytes:])
		if !e.opts.ReadOnly {
			e.work.Go(m.run)
		}
	}

	return it.Err()
}

func (s *Shard) move() *move {
	stored, _ := s.e.moves.Load(s.group)
	m, _ := stored.(*move)
	return m
}

// Moving reports whether rows of the shard's last split are still being moved. Size is not accurate meanwhile. Split,
// Export, Destroy and Install.Apply first finish the move, which takes longer the larger the shard is.
func (s *Shard) Moving() bool { return s.move() != nil }

// Split divides the shard atomically and durably. Its batches must have no changes that are not committed. Unless
// split.Discard is set, the child must be empty and unused.
func (s *Shard) Split(split kv.Split) error {
	if err := s.finishMove(context.Background()); err != nil {
		return err
	}

	m := s.e.newMove(s.group, &split)
	m.turn <- struct{}{}
	defer func() { <-m.turn }()

	p := s.e.db.NewBatch()
	defer p.Close()

	err := p.Set(m.key(), m.record(), nil)
	for _, row := range slices.Concat(split.Lower, split.Upper) {
		err = errors.Join(err, m.beforeWrite(p, row.Key))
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
		m.failed = fmt.Errorf("split group %d: %w", s.group, err)
		return m.failed
	}

	s.e.work.Go(m.run)
	return nil
}

// beforeWrite settles a key in p, unless it is settled. The caller has the turn.
func (m *move) beforeWrite(p *pebble.Batch, key []byte) error {
	if m.done || m.failed != nil {
		return m.failed
	}

	db := m.parent.e.db
	if settled, err := m.settled(db, m.cursor, key); settled || err != nil {
		return err
	}

	value, err := getCopy(db, slices.Concat(m.parent.prefix, key))
	if err == nil {
		err = m.settle(p, key, value)
	}
	if err != nil && !errors.Is(err, kv.ErrNotFound) {
		return err
	}
	return p.Set(m.mark(key), nil, nil)
}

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

// run settles all keys. It pauses three quarters of the time, so that commands keep their share of the machine.
func (m *move) run() {
	e := m.parent.e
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
		}
		if done || err != nil {
			return
		}
		pause = 3 * time.Since(begin)
	}
}

// finishMove settles all keys of the shard without pauses.
func (s *Shard) finishMove(ctx context.Context) error {
	for m := s.move(); m != nil && ctx.Err() == nil; {
		if done, err := m.step(); done || err != nil {
			return err
		}
	}
	return ctx.Err()
}

// step settles the next keys and reports whether the move has ended.
func (m *move) step() (bool, error) {
	m.turn <- struct{}{}
	defer func() { <-m.turn }()

	if m.done || m.failed != nil {
		return m.done, m.failed
	}
	if err := m.advance(); err != nil {
		m.failed = fmt.Errorf("move rows from group %d to %d: %w", m.parent.group, m.child.group, err)
	}
	return m.done, m.failed
}

func (m *move) advance() error {
	e := m.parent.e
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
			if err := errors.Join(it.Err(), p.Set(m.key(), m.record(), nil)); err != nil {
				return err
			}
			return p.Commit(pebble.NoSync)
		}

		if size += len(it.Value()); !it.settled {
			if err := m.settle(p, it.Key(), it.Value()); err != nil {
				return err
			}
		}
	}

	if err := errors.Join(it.Err(), p.Delete(m.key(), nil), p.DeleteRange(m.mark(nil), m.marksEnd(), nil)); err != nil {
		return err
	}

	// Synced, because Pebble makes the removal of either half durable without its write-ahead log.
	if err := p.Commit(pebble.Sync); err != nil {
		return err
	}

	m.done = true
	e.moves.CompareAndDelete(m.parent.group, m)
	e.moves.CompareAndDelete(m.child.group, m)
	return nil
}
