package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ErrMissing is wrapped by the error for a backup whose objects or keys are not available.
var ErrMissing = errors.New("the backup depends on something that is missing")

// samplesPerFolder is the number of objects that are probed to determine which bucket holds a folder.
const samplesPerFolder = 8

// checkFunc returns the URLs of the objects that are missing or damaged; see blobs.Buckets.Check.
type checkFunc func(ctx context.Context, dir blobs.Dir, objects []*pb.StoredObject) (missing []string, _ error)

// folder describes the objects that one cluster has written for one data type.
type folder struct {
	typeID uint8
	// dir.Bucket is set by locate. alternatives are the other buckets that may have the objects, best candidate first.
	dir          blobs.Dir
	alternatives []string
	// needed counts the objects that the backup depends on. samples holds the first samplesPerFolder of them.
	needed  int64
	samples []*pb.StoredObject
}

// inventory lists the folders that the rows of a backup refer to.
type inventory struct {
	typeNames map[uint8]string // by type ID; only types that store blobs
	folders   []*folder
}

func newInventory() inventory {
	inv := inventory{typeNames: make(map[uint8]string)}
	states, _ := serve.StateMachines(all.Types)
	for _, t := range states {
		if machine.UsedBy(&t) {
			inv.typeNames[t.ID] = t.Name
		}
	}
	return inv
}

// find returns the object to which a row refers and its folder, or a nil folder if there is no such object.
func (inv *inventory) find(stored, value []byte) (machine.Reference, *folder) {
	typeID := stored[0]
	if inv.typeNames[typeID] == "" || len(stored) == 1 {
		return machine.Reference{}, nil
	}
	ref, ok := machine.ReferenceIn(stored[1:], value)
	if !ok {
		return machine.Reference{}, nil
	}

	for _, f := range inv.folders {
		if f.typeID == typeID && f.dir.Folder == ref.Folder {
			return ref, f
		}
	}
	f := &folder{typeID: typeID, dir: blobs.Dir{Folder: ref.Folder, Type: inv.typeNames[typeID]}}
	inv.folders = append(inv.folders, f)
	return ref, f
}

// add counts the object to which a row refers. needed reports whether the backup depends on that object.
func (inv *inventory) add(stored, value []byte) (_ machine.Reference, needed bool) {
	ref, f := inv.find(stored, value)
	if ref.Record == nil {
		return ref, false
	}

	f.needed++
	if len(f.samples) < samplesPerFolder {
		f.samples = append(f.samples, objectOf(ref))
	}
	return ref, true
}

// needed returns the number of objects that the backup depends on.
func (inv *inventory) needed() (n int64) {
	for _, f := range inv.folders {
		n += f.needed
	}
	return n
}

func objectOf(ref machine.Reference) *pb.StoredObject {
	r := ref.Record
	return &pb.StoredObject{Id: slices.Clone(ref.ID), Size: r.Size, LastChecksum: r.Checksums[len(r.Checksums)-1], SealedKey: r.SealedKey}
}

// inherited returns the source cluster's record of a folder that it had itself inherited through a restore. found is false if the
// source cluster wrote the folder.
func (s *source) inherited(f *folder) (_ fsm.ObjectSource, found bool) {
	restored, _ := s.restored.ForType(f.typeID)
	i := slices.IndexFunc(restored.Sources, func(source fsm.ObjectSource) bool { return source.Folder == f.dir.Folder })
	if i < 0 {
		return fsm.ObjectSource{}, false
	}
	return restored.Sources[i], true
}

// candidateBuckets returns the candidate buckets for a folder that are specified in the options or recorded in the backup.
func (s *source) candidateBuckets(f *folder) []string {
	source, _ := s.inherited(f)
	named := []string{s.Options.Bucket, source.Bucket, s.Backup.Bucket}
	return slices.Compact(slices.DeleteFunc(named, func(bucket string) bool { return bucket == "" }))
}

// locate chooses the bucket to read each folder from, by probing the folder's samples. The default bucket (""), which may be a
// replica of the original, is chosen if it has all samples. Otherwise the candidate with the most samples is chosen.
func (s *source) locate(ctx context.Context, check checkFunc) {
	for _, f := range s.objects.folders {
		// A folder without samples has only deleted objects. There is nothing to probe, so use the first candidate.
		buckets := append(s.candidateBuckets(f), "")
		if len(f.samples) == 0 {
			f.dir.Bucket = buckets[0]
			continue
		}

		found := make(map[string]int)
		count := func(bucket string) {
			missing, err := check(ctx, blobs.Dir{Bucket: bucket, Folder: f.dir.Folder, Type: f.dir.Type}, f.samples)
			if err == nil { // checkObjects reports the error if this bucket ends up being chosen
				found[bucket] = len(f.samples) - len(missing)
			}
		}
		if count(""); found[""] == len(f.samples) { // skip the other buckets, whose region may be down
			f.dir.Bucket, f.alternatives = "", s.candidateBuckets(f)
			continue
		}

		for _, bucket := range s.candidateBuckets(f) {
			count(bucket)
		}
		slices.SortStableFunc(buckets, func(a, b string) int { return cmp.Compare(found[b], found[a]) })
		f.dir.Bucket = buckets[0]
		f.alternatives = buckets[1:]
	}
}

// checkObjects returns an error unless each object that the backup depends on is in its bucket. Call locate first.
//
// Sampling cannot detect a lagging bucket replica, so a folder with missing objects is checked again in its next alternative
// bucket.
func (s *source) checkObjects(ctx context.Context, check checkFunc) error {
	incomplete, firstErr := s.checkFolders(ctx, check)
	for err := firstErr; err != nil; incomplete, err = s.checkFolders(ctx, check) {
		if len(incomplete) == 0 {
			return firstErr
		}

		for f := range incomplete {
			if len(f.alternatives) == 0 {
				return firstErr
			}
			f.dir.Bucket = f.alternatives[0]
			f.alternatives = f.alternatives[1:]
		}
	}

	return nil
}

// checkFolders checks each object in the current bucket of its folder. If objects are missing, it returns their folders along with the
// error. If a bucket could not be read, it returns only the error.
func (s *source) checkFolders(ctx context.Context, check checkFunc) (incomplete map[*folder]bool, _ error) {
	incomplete = make(map[*folder]bool)
	var done, missing int64
	var example string
	batches := make(map[*folder][]*pb.StoredObject)
	flush := func(f *folder) error {
		urls, err := check(ctx, f.dir, batches[f])
		if err != nil {
			return fmt.Errorf("%w: %w", ErrMissing, err)
		}
		if len(urls) > 0 {
			example = urls[0]
			incomplete[f] = true
		}

		missing += int64(len(urls))
		done += int64(len(batches[f]))
		delete(batches, f)
		if s.Progress != nil {
			s.Progress(StepObjects, done, s.objects.needed())
		}
		return nil
	}

	err := s.eachObject(ctx, func(f *folder, object *pb.StoredObject) error {
		batches[f] = append(batches[f], object)
		if len(batches[f]) < blobs.MaxCheckBatch {
			return nil
		}
		return flush(f)
	})
	if err != nil {
		return nil, err
	}
	for f := range batches {
		if err := flush(f); err != nil {
			return nil, err
		}
	}

	if missing > 0 {
		return incomplete, fmt.Errorf("%w: %d of its %d objects in the bucket are missing or damaged, such as %s", ErrMissing, missing, done, example)
	}
	return nil, nil
}

// eachObject calls visit for each object that the backup depends on. It rereads the rows, because there can be too many objects for
// scan to keep in memory.
func (s *source) eachObject(ctx context.Context, visit func(*folder, *pb.StoredObject) error) error {
	for _, shard := range s.Shards {
		for _, t := range shard.Types {
			if !slices.ContainsFunc(s.objects.folders, func(f *folder) bool { return f.typeID == t.ID && f.needed > 0 }) {
				continue
			}

			err := s.Rows(ctx, &t, func(stored, value []byte) error {
				ref, f := s.objects.find(stored, value)
				if ref.Record == nil {
					return nil
				}
				return visit(f, objectOf(ref))
			})
			if err != nil {
				return err
			}
		}
	}

	return nil
}
