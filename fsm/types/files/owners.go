package files

import (
	"encoding/binary"
	"errors"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// ownerUsages holds the usage of owners, by space, owner and slot. Unlike per-shard totals, these rows move with their files in a
// split, so no row names an owner whose files are all deleted.
var ownerUsages = message.Table[state.OwnerUsage, *state.OwnerUsage]{Prefix: 'o'}

// slotSize is the size of the slot at the end of a key of ownerUsages, in bytes.
const slotSize = 2

func ownerPrefix(space, owner string) string { return space + "\x00" + owner + "\x00" }

// charge is one file's contribution to the row of ownerUsages with the given key. The zero value contributes nothing.
type charge struct {
	key                                     string
	files, bytes, uploading, uploadingBytes int64
}

// chargeOf returns what ownerUsages holds for a file.
func chargeOf(f *state.File) charge {
	if !f.Backfilled {
		return charge{}
	}
	return dueChargeOf(f)
}

// dueChargeOf returns what a file counts toward its owner's usage, whether or not the backfill has reached it.
func dueChargeOf(f *state.File) charge {
	t := storageTallyOf(f)
	if f.Owner == "" || t.files+t.uploading == 0 {
		return charge{}
	}

	key := binary.BigEndian.AppendUint16([]byte(ownerPrefix(f.Space, f.Owner)), blobs.SlotOf(f.Id))
	return charge{key: string(key), files: t.files, bytes: t.bytes, uploading: t.uploading, uploadingBytes: t.uploading * max(f.Size, f.Offset)}
}

// usage converts the charge to a usage delta. sign is 1 to add the charge, or -1 to subtract it.
func (c charge) usage(sign int64) *state.OwnerUsage {
	return &state.OwnerUsage{Files: sign * c.files, Bytes: sign * c.bytes, Uploading: sign * c.uploading, UploadingBytes: sign * c.uploadingBytes}
}

// MergeOwnerUsage adds part, which may be nil, to sum.
func MergeOwnerUsage(sum, part *state.OwnerUsage) {
	sum.Files += part.GetFiles()
	sum.Bytes += part.GetBytes()
	sum.Uploading += part.GetUploading()
	sum.UploadingBytes += part.GetUploadingBytes()
}

// updateOwnerUsage updates the usage of an owner after a file's charge has changed.
func updateOwnerUsage(tx *fsm.Tx, before, after charge) error {
	if before == after {
		return nil
	}

	if err := addCharge(tx, before, -1); err != nil {
		return err
	}
	return addCharge(tx, after, 1)
}

func addCharge(tx *fsm.Tx, c charge, sign int64) error {
	if c.key == "" {
		return nil
	}

	old, err := ownerUsages.GetNoCopy(tx, c.key)
	if err != nil {
		return err
	}

	sum := c.usage(sign)
	MergeOwnerUsage(sum, old)
	if sum.SizeVT() == 0 {
		ownerUsages.Delete(tx, c.key)
	} else {
		ownerUsages.PutNoCopy(tx, c.key, sum)
	}
	return nil
}

// readOwnerUsage returns an owner's usage in this shard. It reads one row for each slot in which the owner has files, and until the
// backfill is done also the files themselves.
func readOwnerUsage(v *fsm.View, req *state.ReadOwnerUsage) (*state.OwnerUsage, error) {
	sum := &state.OwnerUsage{}
	err := ownerUsages.EachIn(v, ownerPrefix(req.Space, req.Owner), "", func(_ string, part *state.OwnerUsage) bool {
		MergeOwnerUsage(sum, part)
		return true
	})
	if err != nil {
		return nil, err
	}

	done, err := isBackfilled(v, req.Space)
	if err != nil {
		return nil, err
	}
	if done {
		return sum, nil
	}

	return sum, eachIndexed(v, indexPrefix(req.Space, byOwner, req.Owner), nil, func(f *state.File) bool {
		if !f.Backfilled {
			MergeOwnerUsage(sum, dueChargeOf(f).usage(1))
		}
		return true
	})
}

// checkOwnerUsage checks that ownerUsages matches the files, and that no finished backfill has missed a file.
func checkOwnerUsage(v *fsm.View) error {
	want := make(map[string]*state.OwnerUsage)
	err := files.Walk(v, func(_ string, f *state.File) error {
		if c := chargeOf(f); c.key != "" {
			sum := c.usage(1)
			MergeOwnerUsage(sum, want[c.key])
			want[c.key] = sum
		}

		done, err := isBackfilled(v, f.Space)
		if done && !f.Backfilled && len(indexKeys(f)) > 0 {
			return errors.New("the backfill has missed a file")
		}
		return err
	})
	if err != nil {
		return err
	}

	err = ownerUsages.Walk(v, func(key string, got *state.OwnerUsage) error {
		difference := &state.OwnerUsage{Files: -got.Files, Bytes: -got.Bytes, Uploading: -got.Uploading, UploadingBytes: -got.UploadingBytes}
		MergeOwnerUsage(difference, want[key])
		if difference.SizeVT() != 0 {
			return errors.New("the usage of an owner differs from the sum of their files")
		}
		return nil
	})
	return errors.Join(err, message.CheckCount(v, ownerUsages.Prefix, len(want)))
}
