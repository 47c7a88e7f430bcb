package activity

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/columnar"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/query"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

const (
	exportTimeout = time.Minute
	// maxExported limits the number of files in an export, to keep the response within the message size that gRPC clients accept.
	maxExported = 5000
	// identityBytes is the total size of ids at which a new identities file is started.
	identityBytes = 16 << 20
)

var errExportTimeout = serve.Errorf(serve.Unavailable, "the files are not up to date yet: ask for the export again; "+
	"if that does not help, the logs of the nodes say why they cannot flush or rewrite")

// exportFile is a Parquet file in an export. applied is the number of erasures that had been applied to its partition's files when
// the file was listed.
type exportFile struct {
	*state.File
	name      string
	partition int
	applied   uint64
}

// export implements Export. It brings the files up to date, and returns signed URLs for those that overlap the time range.
func (s *service) export(ctx context.Context, p *project.Project, req *pb.ActivityExportRequest) (*pb.ActivityExport, error) {
	var c check.Fields
	wanted := query.RangeOf(&c, req.From, req.To)
	if c.Err != nil {
		return nil, c.Err
	}

	ctx, release, err := s.beginLongPoll(ctx, exportTimeout)
	if err != nil {
		return nil, err
	}
	defer release()

	deadline := time.Now().Add(exportTimeout)
	lists, err := calls.Map(ctx, store.PartitionConcurrency, p.Partitions, func(ctx context.Context, partition []byte) (*state.Listed, error) {
		return s.flush(ctx, p, partition, deadline)
	})
	if err != nil {
		return nil, err
	}

	files := eventFiles(lists, wanted)
	if len(files) > maxExported {
		return nil, serve.Invalidf("the range has %d files, and an export lists at most %d: export shorter ranges with from and to", len(files), maxExported)
	}

	identities, err := s.identities(ctx, p, lists[0].Partition.Applied)
	if err != nil {
		return nil, err
	}

	if err := s.ensureKey(ctx); err != nil {
		return nil, err
	}

	resp := &pb.ActivityExport{}
	for _, f := range slices.Concat(identities, files) {
		object, err := s.store.Blobs.ObjectURL(ctx, f.Blob)
		if err != nil {
			return nil, err
		}
		resp.Files = append(resp.Files, &pb.ActivityFile{Name: f.name, Url: s.urlOf(ctx, p, f), BucketUrl: object, Events: f.Events, Bytes: f.Bytes})
	}
	return resp, nil
}

// flush waits until a partition's files reflect all earlier events and erasures and contain nothing expired, and then lists them.
func (s *service) flush(ctx context.Context, p *project.Project, partition []byte, deadline time.Time) (*state.Listed, error) {
	cutoff := p.RetentionCutoff(serve.Now(s.env.Node).UnixMilli())
	hasExpired := func(f *state.File) bool { return f.MinTime < cutoff }
	for isFlushed := false; ; isFlushed = true {
		listed, err := s.store.List(ctx, partition)
		if err != nil {
			return nil, err
		}

		isComplete := isFlushed || (listed.Partition.Sealed >= listed.End && pendingErasures(listed.Partition) == 0)

		// A leader with stale settings flushes without applying the retention, so check for expired files too.
		if isComplete && !slices.ContainsFunc(listed.Files, hasExpired) {
			return listed, nil
		}
		if err := s.awaitFlush(ctx, partition, deadline); err != nil {
			return nil, err
		}
	}
}

func (s *service) awaitFlush(ctx context.Context, partition []byte, deadline time.Time) error {
	asked, err := store.Do[state.Partition](ctx, s.store, machine.OpFlush, &state.Ref{Partition: partition})
	if err != nil {
		return err
	}

	backoff := sleep.Backoff{Min: 5 * time.Millisecond, Max: pollInterval}
	for time.Now().Before(deadline) && backoff.Sleep(ctx) == nil {
		status, err := s.store.Status(ctx, partition)
		if err != nil || status.Partition.FlushesDone >= asked.FlushesWanted {
			return err
		}
	}
	return errExportTimeout
}

// nameOf returns a file's name in an export. A given name always refers to the same content.
func nameOf(f *state.File) string {
	return fmt.Sprintf("events-%s-%x.parquet", time.UnixMilli(f.MinTime).UTC().Format("2006-01-02T15"), f.Blob)
}

// eventFiles returns the files with events in a range.
func eventFiles(lists []*state.Listed, wanted query.Range) (files []exportFile) {
	for i, listed := range lists {
		for _, f := range listed.Files {
			if wanted.Overlaps(f.MinTime, f.MaxTime) {
				files = append(files, exportFile{f, nameOf(f), i, listed.Partition.Applied})
			}
		}
	}

	slices.SortFunc(files, func(a, b exportFile) int { return cmp.Compare(a.name, b.name) })
	return files
}

// identities writes the identity links (anonymous id to user id) of all partitions to Parquet files in temporary blobs. No
// command references these blobs, so they expire after a day.
func (s *service) identities(ctx context.Context, p *project.Project, applied uint64) (files []exportFile, _ error) {
	var rows []columnar.Identity
	size := 0
	reserved := 0

	write := func() error {
		data, err := s.store.Writer.Identities(rows)
		if err != nil {
			return err
		}

		f := exportFile{File: &state.File{Bytes: uint32(len(data))}, name: "identities.parquet", applied: applied}
		if len(files) > 0 {
			f.name = fmt.Sprintf("identities-%d.parquet", len(files)+1)
		}

		f.Blob, err = s.store.Blobs.Put(ctx, pages.SlotOf(p.Partitions[0]), data, "")
		files = append(files, f)
		rows = rows[:0]
		size = 0
		return err
	}

	add := func(page *state.Listed) error {
		const rowCost = 40
		for _, l := range page.Links {
			rows = append(rows, columnar.Identity{AnonymousID: l.AnonymousId, UserID: l.UserId, Time: l.Time})
			size += rowCost + len(l.AnonymousId) + len(l.UserId)
		}

		if size > reserved {
			if err := budget.FromContext(ctx).Reserve(ctx, int64(size-reserved)); err != nil {
				return err
			}
			reserved = size
		}

		if size >= identityBytes {
			return write()
		}
		return nil
	}

	for _, partition := range p.Partitions {
		if err := s.store.Each(ctx, machine.OpLinks, partition, nil, add); err != nil {
			return nil, err
		}
	}

	if len(rows) > 0 || len(files) == 0 {
		err := write()
		return files, err
	}
	return files, nil
}

// dropFile implements DropFile. It retries if the partition's version changes between the read and the command.
func (s *service) dropFile(ctx context.Context, p *project.Project, req *pb.ActivityFileRequest) (*pb.ActivityFile, error) {
	blob, err := hex.DecodeString(strings.TrimSuffix(req.File[strings.LastIndexByte(req.File, '-')+1:], ".parquet"))
	if err != nil || len(blob) != blobs.IDSize {
		return nil, serve.Invalidf("file must be a name from an export, or the 32 hexadecimal digits of a blob")
	}

	errNoFile := serve.Errorf(serve.NotFound, "the project has no such file")
	i := slices.IndexFunc(p.Partitions, func(partition []byte) bool { return pages.SlotOf(partition) == blobs.SlotOf(blob) })
	if i < 0 {
		return nil, errNoFile
	}

	for {
		listed, err := store.Do[state.Listed](ctx, s.store, machine.OpFiles, &state.List{Partition: p.Partitions[i], Only: [][]byte{blob}})
		if err != nil {
			return nil, err
		}

		// A retry no longer finds the file that an earlier attempt has dropped, so it follows that attempt's reads.
		if err := calls.Remember(ctx, s.env.Node, serve.CatalogGroup, "list", listed); err != nil {
			return nil, err
		}
		if len(listed.Files) == 0 {
			return nil, errNoFile
		}

		drop := &state.Replace{Partition: p.Partitions[i], Version: listed.Partition.Version, Drop: [][]byte{blob}}
		done, err := store.DoOnce[state.Replaced](ctx, s.store, "drop", machine.OpReplace, drop)
		if f := listed.Files[0]; err != nil || done.Accepted {
			return &pb.ActivityFile{Name: nameOf(f), Events: f.Events, Bytes: f.Bytes}, err
		}
	}
}
