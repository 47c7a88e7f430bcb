package catalog

import (
	"bytes"
	"cmp"
	"math"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
)

// The ids of the data types whose restore affects the catalog. API keys belong to the catalog itself, under TypeID.
const (
	limitsID   = 1
	sessionsID = 3
	auditID    = 8
)

// SettingOwner identifies the data type that owns a kind of setting. The settings are restored together with that type.
type SettingOwner struct {
	Kind   string
	TypeID uint8
}

// SettingOwners lists all kinds of settings. A backup that contains an unlisted kind cannot be restored.
type SettingOwners []SettingOwner

// typeOf returns the id of the data type that owns a kind of setting, or 0 if the kind is unknown.
func (owners SettingOwners) typeOf(kind string) uint8 {
	for _, o := range owners {
		if o.Kind == kind {
			return o.TypeID
		}
	}
	return 0
}

func prefixRange(prefix string) fsm.KeyRange {
	return fsm.KeyRange{Lower: prefix, Upper: string(prefixEnd([]byte(prefix)))}
}

// restoreHooks returns the catalog's restore hooks, which include the catalog key ranges that belong to each data type.
func (owners SettingOwners) restoreHooks() *fsm.RestoreHooks {
	sessionHistory := string(numberedKey(prefixHistory, sessionHistoryNumber))
	spans := map[uint8][]fsm.KeyRange{
		limitsID: {
			prefixRange(prefixAssignment), prefixRange(prefixClients), prefixRange(prefixDomain), {Lower: prefixHistory, Upper: sessionHistory},
			prefixRange(prefixTotal), prefixRange(prefixName), prefixRange(prefixPolicy),
		},
		sessionsID: {prefixRange(sessionHistory), prefixRange(prefixSessionPolicy)},
	}

	for _, o := range owners {
		if o.TypeID != TypeID { // a restore keeps the API keys that this cluster already has
			spans[o.TypeID] = append(spans[o.TypeID], prefixRange(string(settingKey(o.Kind, ""))))
		}
	}
	return &fsm.RestoreHooks{KeyRanges: spans, Begin: checkNoSplit, Commit: owners.bumpRevisions}
}

// fencedBy wraps a command so that it is rejected while the data type typeID is being restored.
func fencedBy[Q, R any](typeID uint8, apply func(*fsm.Tx, *Q) (R, error)) func(*fsm.Tx, *Q) (R, error) {
	return func(tx *fsm.Tx, req *Q) (none R, _ error) {
		if err := tx.CheckFence(typeID); err != nil {
			return none, err
		}
		return apply(tx, req)
	}
}

// SettingKind extracts the kind from the key of a setting. ok is false if key does not belong to a setting.
func SettingKind(key []byte) (kind string, ok bool) {
	rest, ok := strings.CutPrefix(string(key), prefixSetting)
	kind, _, _ = strings.Cut(rest, "\x00")
	return kind, ok
}

// RestoredWith returns the id of the data type whose restore includes the record under key, or 0 if the record describes the
// cluster itself.
func (owners SettingOwners) RestoredWith(key []byte) uint8 {
	switch string(key[:min(len(key), 1)]) {
	case prefixSetting:
		kind, _ := SettingKind(key)
		return owners.typeOf(kind)
	case prefixSessionPolicy:
		return sessionsID
	case prefixHistory:
		if bytes.HasPrefix(key, numberedKey(prefixHistory, sessionHistoryNumber)) {
			return sessionsID
		}
		return limitsID
	case prefixAssignment, prefixClients, prefixDomain, prefixTotal, prefixName, prefixPolicy:
		return limitsID
	}

	return 0
}

// decodesAs reports whether value decodes as a T and passes all checks.
func decodesAs[T any](value []byte, checks ...func(T) bool) bool {
	v, err := Decode[T](value)
	for _, check := range checks {
		if !check(v) {
			return false
		}
	}
	return err == nil
}

// load implements fsm.Type.Load. It validates and stores one record from a backup.
func (owners SettingOwners) load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if string(key) == keyCluster {
		return loadCluster(tx, value)
	}

	// CheckFence returns an error for exactly the data types that are being restored. Records of other types must not be
	// loaded.
	owner := owners.RestoredWith(key)
	if owner == 0 || tx.CheckFence(owner) == nil {
		return fsm.ErrCorrupt
	}

	var valid bool
	switch string(key[:1]) {
	case prefixAssignment:
		valid = decodesAs(value, func(a Assignment) bool { return bytes.Equal(key, assignmentKey(a.Client, a.Policy)) })
	case prefixClients:
		valid = len(key) >= 5 && decodesAs[Empty](value)
	case prefixDomain:
		valid = decodesAs[Domain](value)
	case prefixHistory:
		valid = len(key) == 9 && decodesAs[AuditEntry](value)
	case prefixTotal, prefixName:
		valid = decodesAs[uint32](value)
	case prefixPolicy:
		valid = decodesAs(value, func(p Policy) bool { return bytes.Equal(key, numberedKey(prefixPolicy, p.Number)) })
	case prefixSessionPolicy:
		valid = decodesAs[SessionPolicy](value)
	case prefixSetting:
		valid = decodesAs(value, func(s Setting) bool {
			return bytes.Equal(key, settingKey(s.Kind, s.Name)) && s.Revision < math.MaxInt64
		})
	}

	if !valid {
		return fsm.ErrCorrupt
	}

	// An existing API key takes precedence over its copy in the backup.
	if owner == TypeID {
		if _, found, err := get[Setting](tx, key); found || err != nil {
			return err
		}
	}

	tx.Set(key, value)
	return nil
}

// ClusterKey is the full key of the Cluster record, including the data type's prefix. Every restore loads it.
const ClusterKey = string(rune(TypeID)) + keyCluster

// loadCluster copies fields from the backup's cluster record into this cluster's record, but only those that the restored data
// types need.
func loadCluster(tx *fsm.Tx, value []byte) error {
	source, err := Decode[Cluster](value)
	if err != nil {
		return err
	}

	c, err := cluster(tx)
	if err != nil {
		return err
	}
	if tx.CheckFence(limitsID) != nil {
		c.Policies = max(c.Policies, source.Policies)
	}
	if tx.CheckFence(sessionsID) != nil {
		c.RestoredSessions = true
	}
	if tx.CheckFence(auditID) != nil {
		c.AuditOrigin = cmp.Or(source.AuditOrigin, source.ID)
	}

	c.Epoch++
	set(tx, []byte(keyCluster), c)
	return nil
}

// bumpRevisions increments the revisions at the end of a restore, so that nodes reload the restored records.
func (owners SettingOwners) bumpRevisions(tx *fsm.Tx) error {
	c, err := cluster(tx)
	if err != nil {
		return err
	}

	// Jump past the whole ring buffer of changes, which forces every reader to do a full reload.
	c.Revision += MaxChanges + 1
	set(tx, []byte(keyCluster), c)

	for _, o := range owners {
		if tx.CheckFence(o.TypeID) == nil {
			continue
		}

		revision, err := SettingsRevision(tx, o.Kind)
		if err != nil {
			return err
		}

		list, err := Settings(tx, o.Kind)
		if err != nil {
			return err
		}

		for i := range list {
			revision = max(revision, list[i].Revision)
		}

		if revision > 0 {
			set(tx, []byte(prefixSettingKind+o.Kind), settingKind{Revision: revision + 1, Count: len(list)})
		}
	}

	return nil
}
