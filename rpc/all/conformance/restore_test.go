package conformance

import (
	"context"
	"maps"
	"slices"
	"testing/synctest"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/backup/save"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// checkRestore takes a backup before each run of consecutive read samples, and restores it into a cluster with a different number of
// shards. The restored cluster must return the same responses.
func checkRestore(r *run) {
	const advice = "The cluster was restored into another number of shards. RoutingKey must agree with State.Slot, " +
		"State.Load must store each row, and Type.Settings must list each kind of settings."

	var restored *run
	closeRestored := func() {
		if restored != nil {
			restored.Close()
			restored = nil
		}
	}

	defer closeRestored()
	restores := 0
	r.each(r.samples, func(s *sample) {
		if r.writes(s) {
			closeRestored()
		} else if !s.has(notStored) {
			if restored == nil {
				restores++
				restored = r.start(r.t, []uint32{2, 5}[restores%2])
				restored.restore(r.backUp(), s.location)
			}
			restored.vars = maps.Clone(r.vars)
			restored.expect(s, restored.send(call{sample: s, principal: r.root}), advice)
		}

		r.sendAndExpect(s)
	})

	if restores == 0 {
		r.t.Errorf("no sample reads what an earlier one has stored: add one to %s", samplesFile(r.typ.Area))
	}
}

// backUp writes the rows of the catalog and all shards to a directory. The cluster is idle, so the rows are consistent without coordinating
// the shards.
func (r *run) backUp() (dir string) {
	header := &pb.BackupHeader{ClusterId: r.Topology().Cluster.ID, Level: fsm.Level, Created: timestamppb.Now()}
	var parts []*pb.BackupPart
	add := func(id uint32, view kv.View, slots fsm.SlotRange) {
		at, err := fsm.ReadApplied(view)
		if err != nil {
			r.t.Fatal(err)
		}

		header.Shards = append(header.Shards, &pb.BackupShard{Id: id, FirstSlot: uint32(slots.First), LastSlot: uint32(slots.Last), Index: at.Index, Time: int64(at.Time)})
		part := &pb.BackupPart{Shard: id}
		r.scan(view, func(key, value []byte) { part.Rows = backup.AppendRow(part.Rows, key, value) })
		parts = append(parts, part)
	}

	add(serve.CatalogGroup, r.CatalogView(), fsm.SlotRange{})
	for _, shard := range r.shards() {
		view, slots := shard.View()
		add(shard.ID, view, slots)
	}

	source := func(_ context.Context, _ *pb.BackupRequest, receive func(*pb.BackupPart) error) error {
		for _, part := range slices.Insert(parts, 0, &pb.BackupPart{Header: header}) {
			if err := receive(part); err != nil {
				return err
			}
		}
		return nil
	}

	dir = r.t.TempDir()
	if _, err := save.ToDir(r.t.Context(), dir, source, save.Options{}); err != nil {
		r.t.Fatal(err)
	}
	return dir
}

func (r *run) restore(dir, place string) {
	b, err := backup.Open(r.t.Context(), dir, "", nil)
	if err != nil {
		r.t.Fatal(err)
	}
	defer b.Close()

	if _, err := load.Run(r.t.Context(), r.Conn, b, load.Options{}); err != nil {
		r.t.Fatalf("%s: restore the backup from before this line: %v", place, err)
	}
	synctest.Wait()
	r.checkRows(place + ", after a restore")
}
