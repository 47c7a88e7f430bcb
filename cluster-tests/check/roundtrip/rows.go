package roundtrip

import (
	"errors"
	"fmt"
	"slices"

	"github.com/zeebo/xxh3"

	activitypb "github.com/holdfastdb/holdfast/api/pb/activity"
	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	"github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Row identifies a row that a restore must copy.
type Row struct {
	InCatalog bool
	// Expiry is true for an entry of the expiry index. The expiry time is not compared, because sweeps postpone it during a restore.
	Expiry bool
	Type   uint8
	Key    string
}

// Rows holds the hash of every row in a cluster, regardless of shard. It omits what a restore merges or recomputes: the
// cluster's own records, the audit log, and shard-wide rows.
type Rows map[Row]uint64

// AddGroup adds the current rows of a replica.
func (r Rows) AddGroup(id uint32, group *shard.Group) error {
	view, err := group.View()
	if err != nil {
		return err
	}
	defer view.Close()

	var failure error
	err = fsm.ScanBackup(view, nil, func(key, value []byte) bool {
		failure = r.add(id, key, value)
		return failure == nil
	})
	return errors.Join(err, failure)
}

func (r Rows) add(group uint32, stored, value []byte) error {
	typeID, key, expiry := fsm.OwnerOf(stored)
	row := Row{InCatalog: group == serve.CatalogGroup, Expiry: expiry, Type: typeID, Key: string(key)}
	if expiry {
		value = nil
	}
	if !isCopied(row, value) {
		return nil
	}
	if expiry {
		r[row] = 0
		return nil
	}

	value, err := normalized(row, value)
	r[row] = xxh3.Hash(value)
	return err
}

// isCopied reports whether a restore copies the row, as opposed to merging or recomputing it.
func isCopied(row Row, value []byte) bool {
	switch {
	case row.Type == 0, row.Type == audit.TypeID:
		return false
	case row.Type == catalog.TypeID:
		return all.Types.SettingOwners().RestoredWith([]byte(row.Key)) != 0
	case row.InCatalog:
		return true
	}

	for i := range all.Types {
		if state := &all.Types[i].State; state.ID == row.Type {
			_, hasSlot := state.Slot([]byte(row.Key), value)
			return hasSlot
		}
	}
	return true
}

// Key prefixes of the tables whose rows a restore modifies.
const (
	pageHeads    = 'H'
	metricRows   = 'm'
	queueRows    = 'q'
	scheduleRows = 0xE4
)

// normalized clears the fields of a row that a restore must change.
func normalized(row Row, value []byte) ([]byte, error) {
	switch table := row.Key[0]; {
	case row.Type == catalog.TypeID:
		return withoutSigningKeys(row, value)
	case row.Type == queues.TypeID && table == queueRows:
		return edited(value, func(q *queuestate.Queue) {
			q.Paused = false
			q.Restored = false
			q.PausedUntil = 0
			q.PauseMs = 0
		})
	case row.Type == queues.TypeID && table == scheduleRows:
		return edited(value, func(s *queuestate.Schedule) {
			s.Paused = false
			s.Restored = false
			s.Next = 0
		})
	}

	return WithoutGeneration(row.Type, row.Key[0], value)
}

// WithoutGeneration clears the fields that nodes use to distinguish a restored partition or metric from the original. table is
// the first byte of the row's key.
func WithoutGeneration(typeID, table byte, value []byte) ([]byte, error) {
	switch {
	case table == pageHeads && slices.Contains([]uint8{activitypb.TypeID, metricspb.TypeID, suggestpb.TypeID}, typeID):
		return edited(value, func(h *pagestate.Head) { h.Era = 0 })
	case table == metricRows && typeID == metricspb.TypeID:
		return edited(value, func(m *metricstate.Metric) { m.Epoch = 0 })
	}
	return value, nil
}

// withoutSigningKeys reduces a signing-keys setting to its secret. Other catalog rows are returned unchanged.
func withoutSigningKeys(row Row, value []byte) ([]byte, error) {
	name, isSetting := catalog.SettingKind([]byte(row.Key))
	if !isSetting {
		return value, nil
	}

	setting, err := catalog.Decode[catalog.Setting](value)
	if err != nil {
		return nil, err
	}
	message, _ := all.Types.SettingKind(name).Inspect(setting.Value)
	if keys, ok := message.(*keyspb.StoredSigningKeys); ok {
		return keys.Secret, nil
	}
	return value, nil
}

type message[T any] interface {
	*T
	MarshalVT() ([]byte, error)
	UnmarshalVT([]byte) error
}

// edited decodes value, applies edit and encodes the result.
func edited[T any, P message[T]](value []byte, edit func(P)) ([]byte, error) {
	m := P(new(T))
	if err := m.UnmarshalVT(value); err != nil {
		return nil, err
	}
	edit(m)
	return m.MarshalVT()
}

// CheckBetween returns an error unless r could be the state of the cluster at some moment between before and after. A row that
// has the same value in before and after must have that value in r, and a row that is in neither must not be in r. In particular,
// if before equals after, r must equal them.
func (r Rows) CheckBetween(before, after Rows) error {
	var wrong []Row
	for row, hash := range before {
		afterHash, inAfter := after[row]
		got, found := r[row]
		if inAfter && afterHash == hash && (!found || got != hash) {
			wrong = append(wrong, row)
		}
	}
	for row := range r {
		_, wasBefore := before[row]
		_, isAfter := after[row]
		if !wasBefore && !isAfter {
			wrong = append(wrong, row)
		}
	}

	if len(wrong) == 0 {
		return nil
	}
	return fmt.Errorf("%d of %d rows are missing, changed or new, such as %#v", len(wrong), len(before), wrong[0])
}
