package load

import (
	"cmp"
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// VerifyOptions configures Verify. All fields are optional.
type VerifyOptions struct {
	// Bucket is searched for objects before the bucket recorded in the backup. It has the format of --bucket.
	Bucket string
	// SkipObjects skips the checks of objects in the bucket.
	SkipObjects bool
	// SessionKeys are the keys with which the backup would be restored.
	SessionKeys fieldcrypt.AEAD
	// Progress reports the progress of each step; see Options.Progress.
	Progress func(step string, done, total int64)
	// Dial overrides how buckets are opened. Only tests set it.
	Dial blobs.Dial
}

// Unchecked lists the dependencies of a backup that Verify was unable to check.
type Unchecked struct {
	// Objects is the number of bucket objects that were not checked.
	Objects int64 `json:"objects,omitempty"`
	// SessionKeys are the ids of the keys that the backup needs but that were not supplied.
	SessionKeys []uint32 `json:"sessionKeys,omitempty"`
}

// Verify applies the checks of Run without a cluster. If it returns no error and an empty Unchecked, the backup can be restored.
// Errors wrap backup.ErrCorrupt, ErrInconsistent or ErrMissing, unless the backup cannot be read.
func Verify(ctx context.Context, b *backup.Backup, o VerifyOptions) (unchecked Unchecked, _ error) {
	src := &source{Backup: b, Options: Options{Bucket: o.Bucket, Progress: o.Progress}}
	if err := src.scan(ctx); err != nil {
		return unchecked, err
	}
	if err := src.check(ctx, fsm.Level); err != nil {
		return unchecked, err
	}

	cipher := fieldcrypt.New(o.SessionKeys)
	for _, sample := range src.begin.Samples {
		src.requireKey(sample.Sealed, "sessions")
	}
	for _, key := range src.begin.Keys {
		switch {
		case !cipher.Encrypts():
			unchecked.SessionKeys = append(unchecked.SessionKeys, key.Id)
		case !cipher.HasKey(key.Id):
			return unchecked, fmt.Errorf("%w: it has %s, encrypted with the key %d, which the session keys lack", ErrMissing, key.UsedBy, key.Id)
		}
	}

	// Backups made by older versions do not record their bucket.
	hasNoKnownBucket := func(f *folder) bool { return f.needed > 0 && len(src.candidateBuckets(f)) == 0 }
	if o.SkipObjects || slices.ContainsFunc(src.objects.folders, hasNoKnownBucket) {
		unchecked.Objects = src.objects.needed()
		return unchecked, nil
	}

	buckets := blobs.NewBuckets(cmp.Or(o.Bucket, b.Bucket), o.Dial)
	defer buckets.Close()
	check := func(ctx context.Context, dir blobs.Dir, objects []*pb.StoredObject) ([]string, error) {
		return buckets.Check(ctx, dir, objects, cipher)
	}
	src.locate(ctx, check)
	return unchecked, src.checkObjects(ctx, check)
}

// check verifies that a cluster at the given feature level can load the rows, and that the rows are consistent. Call scan first.
func (s *source) check(ctx context.Context, level int) error {
	if err := s.loadDryRun(ctx, level); err != nil {
		return err
	}
	if s.AcceptDamaged {
		return nil
	}
	return checkRows(ctx, s.Backup, s.types...)
}
