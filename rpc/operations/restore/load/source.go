package load

import (
	"context"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	state "github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/seal"
	"github.com/holdfastdb/holdfast/rpc/types/sessions"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// maxSamples keeps the samples of encrypted sessions within one request.
const maxSamples = 32

// source is a backup, with what verify has learned about it.
type source struct {
	*backup.Backup
	Options

	owners   catalog.Owners
	types    []uint8
	begin    pb.BeginRestoreRequest
	sizes    [256]Size
	delivers bool // it has a setting that makes the cluster call other services

	step        string
	done, total int64
}

// needs reports whether a part of the backup may have rows of the chosen types.
func (s *source) needs(t *backup.Type) bool {
	return t.ID == 0 || t.ID == catalog.TypeID || slices.Contains(s.types, t.ID)
}

// start begins a pass over the backup.
func (s *source) start(step string) {
	s.step, s.done, s.total = step, 0, 0
	for _, shard := range s.Shards {
		for _, t := range shard.Types {
			if s.needs(&t) {
				s.total += t.Bytes
			}
		}
	}
}

// each calls f for the needed rows of a shard. The expiry index comes last, so that sweeps postpone fewer entries.
func (s *source) each(ctx context.Context, shard *backup.Shard, f func(key, value []byte) error) error {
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

// verify reads everything that will be restored.
func (s *source) verify(ctx context.Context) (err error) {
	if s.Level > fsm.Level {
		return fmt.Errorf("the backup has feature level %d and this program has %d: use holdfast %s or later", s.Level, fsm.Level, s.Version)
	}
	if s.begin.Types = s.Types; len(s.Types) == 0 {
		// The cluster may still have the level of the backup, and would then not know the names of newer types.
		s.begin.Types = all.Types.AtLevel(s.Level).Parts().Names()
	}
	if s.types, err = all.Types.Parts().IDs(s.begin.Types); err != nil {
		return err
	}
	s.owners = all.Types.SettingOwners()
	s.begin.BackupId, s.begin.Level = s.ID, uint32(s.Level)
	s.start("verify")
	for _, shard := range s.Shards {
		var earlier fsm.Restore
		err := s.each(ctx, &shard, func(key, value []byte) error {
			if string(key) == fsm.KeyRestore {
				return earlier.Decode(value)
			}
			return s.examine(key, value)
		})
		if err != nil {
			return err
		}
		if slices.ContainsFunc(s.types, earlier.Fences) {
			return fmt.Errorf("backup %s was made during a restore and is incomplete: choose another one with --id", s.ID)
		}
		s.begin.Index, s.begin.TimeMs = max(s.begin.Index, earlier.Base+shard.Index), max(s.begin.TimeMs, shard.Time)
	}
	return nil
}

func (s *source) examine(stored, value []byte) error {
	typeID, key, _ := s.ownerOf(stored)
	chosen := slices.Contains(s.types, typeID)
	s.sizes[typeID].Rows++
	s.sizes[typeID].Bytes += int64(len(stored) + len(value))
	switch stored[0] {
	case state.TypeID:
		sessions.EachSealed(key, value, s.sample)
	case catalog.TypeID:
		if kind, ok := catalog.SettingKind(key); ok && (chosen || typeID == 0) && !s.validSetting(kind, value) {
			return fmt.Errorf("%w: it has an invalid setting of the kind %.64q", backup.ErrCorrupt, kind)
		}
	}
	return nil
}

// sample keeps one encrypted text for each key.
func (s *source) sample(sealed, place []byte) {
	id := seal.KeyOf(sealed)
	known := func(x *pb.SealedSample) bool { return seal.KeyOf(x.Sealed) == id }
	if id != "" && len(s.begin.Samples) < maxSamples && !slices.ContainsFunc(s.begin.Samples, known) {
		s.begin.Samples = append(s.begin.Samples, &pb.SealedSample{Sealed: sealed, Place: place})
	}
}

// validSetting checks the value of a setting, which the catalog does not interpret.
func (s *source) validSetting(name string, record []byte) bool {
	setting, err := catalog.Decode[catalog.Setting](record)
	kind := all.Types.SettingKind(name)
	if err != nil || kind == nil {
		return false
	}
	valid, delivers := kind.Inspect(setting.Value)
	s.delivers = s.delivers || delivers
	return valid
}
