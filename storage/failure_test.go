package storage

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

// After a disk error, either the process exits or the failed call returns the error and has changed nothing. Synced data
// is still there, and a shard is never partly installed.
func TestAFailingDiskExitsTheProcessBeforeAnythingIsLost(t *testing.T) {
	storagetest.TestFailures(t, storagetest.Writes, newWorkloadFactory(t))
}

func TestReadErrorsAreReported(t *testing.T) {
	storagetest.TestFailures(t, storagetest.Reads, newWorkloadFactory(t))
}

// workload simulates a node with three shards. The first shard is written, compacted and exported, the second installs a snapshot from
// a leader, and the third is deleted. Then the node restarts. Like a real node, it continues after an error unless the process has
// exited.
type workload struct {
	t            *testing.T
	stream       []byte // the new content of the second shard
	commitFailed bool   // a commit has failed, which stops a replica
	shards       [3]*storagetest.History
}

func newWorkloadFactory(t *testing.T) func(*testing.T) storagetest.Workload {
	source := open(t, vfs.NewMem()).Shard(1)
	set(t, source, "a", "new", "b", "new")

	stream := exportStream(t, source)
	return func(t *testing.T) storagetest.Workload {
		l := &workload{t: t, stream: stream}
		for i := range l.shards {
			l.shards[i] = storagetest.NewHistory()
		}
		return l
	}
}

func openOn(disk vfs.FS, fatal func(error)) (*Engine, error) {
	return Open(Options{FS: disk, Dir: "state", MemTableBytes: 64 << 10, CacheBytes: 1 << 20, OnFatal: fatal})
}

func (l *workload) Run(disk vfs.FS, fatal func(error)) error {
	e, err := openOn(disk, fatal)
	if err != nil {
		return err
	}

	err = errors.Join(l.fill(e), e.Shard(0).Compact(context.Background()), l.commit(e, 2), l.install(e.Shard(1)),
		l.export(e.Shard(0)), l.commit(e, 3), l.destroy(e.Shard(2)), l.checkContent(e))
	if err := errors.Join(err, e.Close()); err != nil {
		return err
	}

	if e, err = openOn(disk, fatal); err != nil {
		return err
	}
	return errors.Join(l.checkContent(e), l.commit(e, 4), l.checkContent(e), e.Close())
}

// fill writes the initial content of all shards.
func (l *workload) fill(e *Engine) error {
	var acknowledge []func()
	for i := range uint32(2) {
		acknowledge = append(acknowledge, l.shards[1+i].Change(func(c map[string]string) { c["a"], c["c"] = "old", "old" }))
		b := e.Shard(1 + i).NewBatch()
		b.Set([]byte("a"), []byte("old"))
		b.Set([]byte("c"), []byte("old"))
		if err := commitAndWait(b); err != nil {
			return err
		}
	}

	if err := l.commit(e, 1); err != nil {
		return err
	}

	for _, ack := range acknowledge { // one sync covers all shards
		ack()
	}
	return nil
}

// commit writes rows to the first shard and syncs them. Like a state machine, it reads before each write.
func (l *workload) commit(e *Engine, n int) (err error) {
	if l.commitFailed {
		return nil
	}

	defer func() { l.commitFailed = err != nil }()
	var acknowledge func()
	for i := range 3 {
		row := fmt.Sprintf("row %d.%d", n, i)
		acknowledge = l.shards[0].Change(func(c map[string]string) { c[row], c["last"] = describeValue(make([]byte, 8<<10)), row })

		b := e.Shard(0).NewBatch()
		switch _, err := b.Get([]byte("last")); {
		case errors.Is(err, kv.ErrNotFound):
			if n != 1 || i != 0 {
				l.t.Errorf("the row before %s is missing", row)
			}
		case err != nil:
			return errors.Join(err, b.Close())
		}

		b.Set([]byte(row), make([]byte, 8<<10))
		b.Set([]byte("last"), []byte(row))
		if err := commitAndWait(b); err != nil {
			return err
		}
	}

	if err := e.Sync(); err != nil {
		return err
	}

	acknowledge()
	return nil
}

func (l *workload) install(s *Shard) error {
	acknowledge := l.shards[1].Change(func(c map[string]string) {
		clear(c)
		c["a"], c["b"] = "new", "new"
	})

	in, err := s.NewInstall()
	if err != nil {
		return err
	}

	if _, err = in.Write(l.stream); err == nil {
		err = in.Finish()
	}
	if errors.Is(err, ErrCorrupt) {
		l.t.Errorf("an intact stream was rejected as corrupt: %v", err)
	}
	if err == nil {
		err = in.Apply()
	}
	if err == nil {
		acknowledge()
	}

	return errors.Join(err, in.Discard())
}

// export exports the shard as a snapshot stream and installs it on a healthy disk, as a follower would.
func (l *workload) export(s *Shard) error {
	x, err := s.Export(context.Background(), func(kv.Reader) error { return nil })
	if err != nil {
		return err
	}

	stream, err := io.ReadAll(x)
	if err := errors.Join(err, x.Close()); err != nil {
		return err
	}

	to, err := openOn(vfs.NewMem(), func(err error) { panic(err) })
	if err != nil {
		return err
	}
	defer to.Close()

	if err := install(l.t, to.Shard(0), stream); err != nil {
		l.t.Errorf("installing a complete stream: %v", err)
		return nil
	}

	content, err := shardContent(to.Shard(0))
	if err := errors.Join(err, l.shards[0].Check(content, l.shards[0].Acknowledged())); err != nil {
		l.t.Errorf("content of the stream: %v", err)
	}
	return nil
}

func (l *workload) destroy(s *Shard) error {
	acknowledge := l.shards[2].Change(func(c map[string]string) { clear(c) })
	if err := s.Destroy(); err != nil {
		return err
	}
	acknowledge()
	return nil
}

// checkContent checks the content of all shards while the process runs.
func (l *workload) checkContent(e *Engine) error {
	for i, h := range l.shards {
		content, err := shardContent(e.Shard(uint32(i)))
		if err != nil {
			return err
		}
		if err := h.Check(content, h.Acknowledged()); err != nil {
			l.t.Errorf("shard %d, before a power cut: %v", i, err)
		}
	}
	return nil
}

func (l *workload) Acknowledged() func(crashedFS vfs.FS) error {
	var acknowledged []int
	for _, h := range l.shards {
		acknowledged = append(acknowledged, h.Acknowledged())
	}

	return func(crashedFS vfs.FS) (err error) {
		e, err := openOn(crashedFS, func(err error) { panic(err) })
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, e.Close()) }()

		for i, h := range l.shards {
			content, err := shardContent(e.Shard(uint32(i)))
			if err == nil {
				err = h.Check(content, acknowledged[i])
			}
			if err != nil {
				return fmt.Errorf("shard %d: %w", i, err)
			}
		}

		return nil
	}
}

// shardContent returns the content of a shard.
func shardContent(s *Shard) (map[string]string, error) {
	v := s.View()
	defer v.Close()

	it, err := v.Iter(nil, nil)
	if err != nil {
		return nil, err
	}
	defer it.Close()

	all := make(map[string]string)
	for it.Next() {
		all[string(it.Key())] = describeValue(it.Value())
	}
	return all, it.Err()
}

func describeValue(value []byte) string {
	if len(value) < 100 {
		return string(value)
	}
	return fmt.Sprint(len(value), " bytes")
}
