package flags

import (
	"cmp"
	"encoding/binary"
	"math"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// Latest is greater than every revision. Pass it to VersionAt to get the current version.
const Latest = math.MaxUint32

// Totals returns the row with the resource usage of all sets and the sequence number of the last commit.
func Totals(r message.Reader) (*pb.CatalogRow, error) {
	row, err := totals.Get(r, "")
	return cmp.Or(row, &pb.CatalogRow{Used: &pb.Capacity{}}), err
}

// Set returns the row of a flag set. A set that does not exist has revision 0.
func Set(r message.Reader, set string) (*pb.SetRow, error) {
	row, err := sets.Get(r, set)
	return cmp.Or(row, &pb.SetRow{}), err
}

// ChangedSets returns the names of the sets whose last commit has a sequence number greater than after.
func ChangedSets(r message.Reader, after uint64) ([]string, error) {
	var names []string
	err := message.EachRaw(r, sequenceKey(after+1), []byte{prefixSequence + 1}, func(_, name []byte) (bool, error) {
		names = append(names, string(name))
		return true, nil
	})
	return names, err
}

// VersionAt returns the version that an item had at a revision of its set, or nil if none is stored.
func VersionAt(r message.Reader, set, item string, revision uint32) (*pb.Version, error) {
	row, err := items.Get(r, keyIn(set, item))
	for _, written := range slices.Backward(row.GetRevisions()) {
		if written <= revision {
			return versions.Get(r, versionKey(set, written, item))
		}
	}
	return nil, err
}

// Log calls f for each stored version of a set whose revision is greater than after, ordered by revision and item, until f
// returns false. Every item written after that revision occurs at least once, unless after is less than SetRow.Forgotten.
func Log(r message.Reader, set string, after uint32, f func(revision uint32, item string) bool) error {
	return scanVersions(r, set, after, func(revision uint32, item string, _ []byte) bool { return f(revision, item) })
}

// EachNewestVersion calls f with the newest version of each item that was written after the given revision. It scans the log twice, which
// is much faster than calling VersionAt for many items.
func EachNewestVersion(r message.Reader, set string, after uint32, f func(item string, v *pb.Version)) error {
	newest := make(map[string]uint32)
	if err := Log(r, set, after, func(revision uint32, item string) bool {
		newest[item] = revision
		return true
	}); err != nil {
		return err
	}

	var decodeErr error
	err := scanVersions(r, set, after, func(revision uint32, item string, value []byte) bool {
		if revision == newest[item] {
			v := new(pb.Version)
			if decodeErr = v.UnmarshalVT(value); decodeErr == nil {
				f(item, v)
			}
		}
		return decodeErr == nil
	})

	return cmp.Or(err, decodeErr)
}

// scanVersions calls f with each encoded version of a set after the given revision, in key order, until f returns false.
func scanVersions(r message.Reader, set string, after uint32, f func(revision uint32, item string, value []byte) bool) error {
	first := fullKey(versions.Prefix, versionKey(set, min(after, Latest-1)+1, ""))
	return message.EachRaw(r, first, fullKey(versions.Prefix, set+"\x01"), func(key, value []byte) (bool, error) {
		// Like first, every key has the set's prefix and a 4-byte revision. The item name follows.
		return f(binary.BigEndian.Uint32(key[len(first)-4:]), string(key[len(first):]), value), nil
	})
}
