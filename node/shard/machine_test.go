package shard

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
)

// manualDisk is a log whose entries become durable only when the test sends on its channel.
type manualDisk struct{ on chan error }

func (d manualDisk) Durable() uint64 { return 0 }

func (d manualDisk) When(_ uint64, done func(error)) { go func() { done(<-d.on) }() }

// Raft counts this replica toward the quorum before the entry is on its disk, so the state machine must wait for the disk itself.
func TestEntryIsNotAppliedUntilLocallyDurable(t *testing.T) {
	for _, test := range []struct {
		name               string
		disk               error
		applied, wantFatal bool
	}{
		{"the disk writes it", nil, true, false},
		{"the disk fails", errors.New("the disk is gone"), false, true},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newCluster(t, threeReplicas()[:1]...)
				defer c.stop()

				c.leader(c.replicas...)
				time.Sleep(time.Minute) // until no entry is in flight
				var fatalErr error
				m := c.replicas[0].machine
				log := m.durability
				onFatal := m.onFatal
				defer func() { m.durability, m.onFatal = log, onFatal }()

				disk := manualDisk{make(chan error)}
				m.durability = disk
				m.onFatal = func(err error) { fatalErr = err }
				before := m.Applied().Index
				responses := make(chan []any, 1)
				go func() {
					responses <- m.ApplyBatch([]*raft.Log{{Index: before + 1, Term: 1, Data: (&fsm.Entry{Kind: fsm.NoopEntry, Time: 1}).Append(nil)}})
				}()

				time.Sleep(time.Second)
				if got := m.Applied().Index; got != before {
					t.Fatalf("entry %d was applied before it was on disk", got)
				}

				disk.on <- test.disk
				<-responses
				if got := m.Applied().Index > before; got != test.applied {
					t.Errorf("applied is %t, want %t", got, test.applied)
				}
				if (fatalErr != nil) != test.wantFatal {
					t.Errorf("got fatal error %v, want one only if the disk fails", fatalErr)
				}
			})
		})
	}
}

func TestCommandsOfQuietTypesAreNotReported(t *testing.T) {
	quiet := sums()
	quiet.ID = sumType + 1
	quiet.Quiet = true
	registry, err := fsm.New(sums(), quiet)
	if err != nil {
		t.Fatal(err)
	}

	engine, err := storage.Open(storage.Options{Dir: t.TempDir(), MemTableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	defer engine.Close()

	var reported bool
	m, err := openMachine(Config{
		Registry: registry, State: engine.Shard(1), OnApplied: func(fsm.Applied) { reported = true }, OnFatal: func(err error) { t.Error(err) },
	})
	if err != nil {
		t.Fatal(err)
	}
	defer m.Close()

	loud := call(opAdd, 1)
	silent := call(opAdd, 1)
	silent.Type = quiet.ID

	for i, batch := range [][][]fsm.Call{{{silent}, {silent}}, {{silent, loud}}, {{loud}, {silent}}} {
		var logs []*raft.Log
		for j, calls := range batch {
			e := fsm.Entry{Kind: fsm.Commands, Time: 1, Level: fsm.Level, Frames: []fsm.Frame{{Calls: calls}}}
			logs = append(logs, &raft.Log{Index: m.Applied().Index + 1 + uint64(j), Term: 1, Data: e.Append(nil)})
		}

		reported = false
		if m.ApplyBatch(logs); reported != (i > 0) {
			t.Errorf("batch %d: reported is %t, want %t", i, reported, i > 0)
		}
	}
}
