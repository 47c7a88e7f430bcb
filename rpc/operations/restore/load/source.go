package load

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	state "github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/sessions"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// maxRequiredKeys limits the number of required keys and of ciphertext samples, so that they fit into one request.
const maxRequiredKeys = 256

// source is a backup being restored or verified, together with the metadata that scan collects from it.
type source struct {
	*backup.Backup
	Options

	owners catalog.SettingOwners
	types  []uint8
	begin  pb.BeginRestoreRequest
	sizes  [256]Size
	// delivers, indexed by type ID, is true for the data types that have a setting for outbound deliveries, such as a webhook.
	delivers [256]bool
	// restored is the source cluster's own restore record, in case that cluster was itself restored from a backup.
	restored fsm.Restore
	objects  inventory

	// Progress of the current pass over the backup.
	step        string
	done, total int64
}

// needs reports whether a part of the backup may have rows of the chosen types.
func (s *source) needs(t *backup.Type) bool {
	return t.ID == 0 || t.ID == catalog.TypeID || slices.Contains(s.types, t.ID)
}

// startPass begins a pass over the backup.
func (s *source) startPass(step string) {
	s.step = step
	s.done = 0
	s.total = 0
	for _, shard := range s.Shards {
		for _, t := range shard.Types {
			if s.needs(&t) {
				s.total += t.Bytes
			}
		}
	}
}

// eachRow calls f for the needed rows of a shard. The expiry index comes last, so that fewer of its entries exist during the restore,
// when expiry sweeps can only postpone them.
func (s *source) eachRow(ctx context.Context, shard *backup.Shard, f func(key, value []byte) error) error {
	for _, t := range slices.Backward(shard.Types) {
		if !s.needs(&t) {
			continue
		}

		err := s.Rows(ctx, &t, func(key, value []byte) error {
			if s.done += int64(len(key) + len(value)); s.Progress != nil {
				s.Progress(s.step, s.done, s.total)
			}
			return f(key, value)
		})
		if err != nil {
			return err
		}
	}

	return nil
}

// scan reads every row that will be restored, records the encryption keys and bucket objects that the rows depend on, and fills in s.begin.
func (s *source) scan(ctx context.Context) (err error) {
	if s.Level > fsm.Level {
		return fmt.Errorf("the backup has feature level %d and this binary has %d: use holdfast %s or later", s.Level, fsm.Level, s.Version)
	}
	if s.begin.Types = s.Types; len(s.Types) == 0 {
		// List only the data types that existed at the backup's feature level: a cluster that is still at that level does not know newer
		// ones.
		s.begin.Types = all.Types.AtLevel(s.Level).BackupParts().Names()
	}
	if s.types, err = all.Types.BackupParts().IDs(s.begin.Types); err != nil {
		return err
	}
	s.owners = all.Types.SettingOwners()
	s.begin.BackupId = s.ID
	s.begin.Level = uint32(s.Level)
	s.begin.ClientLevel = fsm.Level
	s.objects = newInventory()

	s.startPass("verify")
	for _, shard := range s.Shards {
		var priorRestore fsm.Restore
		err := s.eachRow(ctx, &shard, func(key, value []byte) error {
			if string(key) == fsm.KeyRestore {
				return priorRestore.Decode(value)
			}
			return s.examine(key, value)
		})
		if err != nil {
			return err
		}
		if shard.ID == serve.CatalogGroup {
			s.restored = priorRestore
		}

		if slices.ContainsFunc(s.types, priorRestore.IsFenced) {
			return fmt.Errorf("backup %s was made during a restore and is incomplete: choose another one with --id", s.ID)
		}

		s.begin.Index = max(s.begin.Index, priorRestore.Base+shard.Index)
		s.begin.TimeMs = max(s.begin.TimeMs, shard.Time)
	}
	return nil
}

// examine adds a row to its type's size and records the encryption keys and bucket objects that the row depends on.
func (s *source) examine(stored, value []byte) error {
	typeID, key, _ := s.ownerOf(stored)
	chosen := slices.Contains(s.types, typeID)
	s.sizes[typeID].Rows++
	s.sizes[typeID].Bytes += int64(len(stored) + len(value))

	switch stored[0] {
	case state.TypeID:
		sessions.EachCiphertext(key, value, s.sampleSession)
	case catalog.TypeID:
		if kind, ok := catalog.SettingKind(key); ok && (chosen || typeID == 0) {
			return s.examineSetting(typeID, kind, value)
		}
	default:
		if ref, ok := s.objects.add(stored, value); ok {
			s.requireKey(ref.Record.GetSealedKey(), "objects in a bucket")
		}
	}
	return nil
}

// examineSetting checks the value of a setting, which the catalog does not interpret.
func (s *source) examineSetting(typeID uint8, name string, record []byte) error {
	invalid := fmt.Errorf("%w: it has an invalid setting of the kind %.64q", backup.ErrCorrupt, name)
	setting, err := catalog.Decode[catalog.Setting](record)
	kind := all.Types.SettingKind(name)
	if err != nil || kind == nil {
		return invalid
	}
	value, delivers := kind.Inspect(setting.Value)
	if value == nil {
		return invalid
	}

	s.delivers[typeID] = s.delivers[typeID] || delivers

	// By convention, the fields that package fieldcrypt has encrypted are named sealed_*.
	return protorange.Range(value.ProtoReflect(), func(v protopath.Values) error {
		last := v.Index(-1)
		field := last.Step.FieldDescriptor()
		if sealed, isBytes := last.Value.Interface().([]byte); isBytes && field != nil && strings.HasPrefix(string(field.Name()), "sealed_") {
			s.requireKey(sealed, "a secret of the kind "+strconv.Quote(name))
		}
		return nil
	})
}

// requireKey records the key that is needed to decrypt the data. It ignores unencrypted data.
func (s *source) requireKey(sealed []byte, usedBy string) {
	id, encrypted := fieldcrypt.KeyOf(sealed)
	isKnown := func(key *pb.RequiredKey) bool { return key.Id == id }
	if encrypted && len(s.begin.Keys) < maxRequiredKeys && !slices.ContainsFunc(s.begin.Keys, isKnown) {
		s.begin.Keys = append(s.begin.Keys, &pb.RequiredKey{Id: id, UsedBy: usedBy})
	}
}

// sampleSession keeps one session ciphertext for each encryption key. The node must decrypt these even with Options.AcceptMissing,
// because sessions are of no use without their key.
func (s *source) sampleSession(sealed, associatedData []byte) {
	id, encrypted := fieldcrypt.KeyOf(sealed)
	isKnown := func(sample *pb.SealedSample) bool {
		other, _ := fieldcrypt.KeyOf(sample.Sealed)
		return other == id
	}
	if encrypted && len(s.begin.Samples) < maxRequiredKeys && !slices.ContainsFunc(s.begin.Samples, isKnown) {
		s.begin.Samples = append(s.begin.Samples, &pb.SealedSample{Sealed: sealed, Place: associatedData})
	}
}

// withNewSigningKeys returns the value to store for a row in the restored cluster. Settings that hold signing keys get new ones (see
// serve.SettingKind.RegenerateSecrets), and all other rows are unchanged.
func withNewSigningKeys(stored, value []byte) ([]byte, error) {
	name, isSetting := catalog.SettingKind(stored[1:])
	if stored[0] != catalog.TypeID || !isSetting {
		return value, nil
	}

	// scan has already validated the setting.
	setting, err := catalog.Decode[catalog.Setting](value)
	if err != nil {
		return nil, err
	}
	if setting.Value, err = all.Types.SettingKind(name).WithNewSecrets(setting.Value); err != nil {
		return nil, err
	}
	return catalog.Body[catalog.Setting]{V: setting}.Append(nil), nil
}
