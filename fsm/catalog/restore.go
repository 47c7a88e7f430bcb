package catalog

import (
	"bytes"
	"cmp"
	"math"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
)

// The numbers of the data types that have records in the catalog. API keys are restored under TypeID.
const (
	limitsID   = 1
	sessionsID = 3
	auditID    = 8
)

// SettingOwner names the data type that owns a kind of setting. The settings are restored together with that type.
type SettingOwner struct {
	Kind   string
	TypeID uint8
}

// Owners lists all kinds of settings. A backup that contains an unlisted kind cannot be restored.
type Owners []SettingOwner

func (owners Owners) of(kind string) uint8 {
	for _, o := range owners {
		if o.Kind == kind {
			return o.TypeID
		}
	}
	return 0
}

func span(prefix string) fsm.Span {
	return fsm.Span{Lower: prefix, Upper: string(after([]byte(prefix)))}
}

func (owners Owners) shared() *fsm.Shared {
	sessionHistory := string(numbered(prefixHistory, sessionPolicyNumber))
	spans := map[uint8][]fsm.Span{
		limitsID: {
			span(prefixAssignment), span(prefixClients), span(prefixDomain), {Lower: prefixHistory, Upper: sessionHistory},
			span(prefixTotal), span(prefixName), span(prefixPolicy),
		},
		sessionsID: {span(sessionHistory), span(prefixSessionPolicy)},
	}

	for _, o := range owners {
		if o.TypeID != TypeID { // the cluster keeps its own keys
			spans[o.TypeID] = append(spans[o.TypeID], span(string(settingKey(o.Kind, ""))))
		}
	}
	return &fsm.Shared{Spans: spans, Begin: checkNoSplit, Commit: owners.announce}
}

// of wraps a command so that it is rejected while its data type is being restored.
func of[Q, R any](typeID uint8, apply func(*fsm.Tx, *Q) (R, error)) func(*fsm.Tx, *Q) (R, error) {
	return func(tx *fsm.Tx, req *Q) (none R, _ error) {
		if err := tx.Fence(typeID); err != nil {
			return none, err
		}
		return apply(tx, req)
	}
}

// SettingKind returns the kind of the setting with a key. ok is false for other keys.
func SettingKind(key []byte) (kind string, ok bool) {
	rest, ok := strings.CutPrefix(string(key), prefixSetting)
	kind, _, _ = strings.Cut(rest, "\x00")
	return kind, ok
}

// RestoredWith returns the data type with which a record is restored, or 0 if it describes the cluster itself.
func (owners Owners) RestoredWith(key []byte) uint8 {
	switch string(key[:min(len(key), 1)]) {
	case prefixSetting:
		kind, _ := SettingKind(key)
		return owners.of(kind)
	case prefixSessionPolicy:
		return sessionsID
	case prefixHistory:
		if bytes.HasPrefix(key, numbered(prefixHistory, sessionPolicyNumber)) {
			return sessionsID
		}
		return limitsID
	case prefixAssignment, prefixClients, prefixDomain, prefixTotal, prefixName, prefixPolicy:
		return limitsID
	}

	return 0
}

// is reports whether value decodes as a T and passes all checks.
func is[T any](value []byte, checks ...func(T) bool) bool {
	v, err := Decode[T](value)
	for _, check := range checks {
		if !check(v) {
			return false
		}
	}
	return err == nil
}

func (owners Owners) load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	if string(key) == keyCluster {
		return loadCluster(tx, value)
	}

	owner := owners.RestoredWith(key)
	if owner == 0 || tx.Fence(owner) == nil {
		return fsm.ErrCorrupt
	}

	var valid bool
	switch string(key[:1]) {
	case prefixAssignment:
		valid = is(value, func(a Assignment) bool { return bytes.Equal(key, assignmentKey(a.Client, a.Policy)) })
	case prefixClients:
		valid = len(key) >= 5 && is[Nothing](value)
	case prefixDomain:
		valid = is[Domain](value)
	case prefixHistory:
		valid = len(key) == 9 && is[Audit](value)
	case prefixTotal, prefixName:
		valid = is[uint32](value)
	case prefixPolicy:
		valid = is(value, func(p Policy) bool { return bytes.Equal(key, numbered(prefixPolicy, p.Number)) })
	case prefixSessionPolicy:
		valid = is[SessionPolicy](value)
	case prefixSetting:
		valid = is(value, func(s Setting) bool {
			return bytes.Equal(key, settingKey(s.Kind, s.Name)) && s.Revision < math.MaxInt64
		})
	}

	if !valid {
		return fsm.ErrCorrupt
	}

	if owner == TypeID {
		if _, found, err := get[Setting](tx, key); found || err != nil {
			return err
		}
	}

	tx.Set(key, value)
	return nil
}

// ClusterKey is the machine's key for the Cluster. Every restore loads it.
const ClusterKey = string(rune(TypeID)) + keyCluster

// loadCluster copies the fields that the restored data types need from the cluster record of the backup.
func loadCluster(tx *fsm.Tx, value []byte) error {
	source, err := Decode[Cluster](value)
	if err != nil {
		return err
	}

	c, err := cluster(tx)
	if err != nil {
		return err
	}
	if tx.Fence(limitsID) != nil {
		c.Policies = max(c.Policies, source.Policies)
	}
	if tx.Fence(sessionsID) != nil {
		c.RestoredSessions = true
	}
	if tx.Fence(auditID) != nil {
		c.AuditOrigin = cmp.Or(source.AuditOrigin, source.ID)
	}

	c.Epoch++
	set(tx, []byte(keyCluster), c)
	return nil
}

// announce increments revisions, so that nodes reload the restored records.
func (owners Owners) announce(tx *fsm.Tx) error {
	c, err := cluster(tx)
	if err != nil {
		return err
	}

	c.Revision += ChangesKept + 1
	set(tx, []byte(keyCluster), c)

	for _, o := range owners {
		if tx.Fence(o.TypeID) == nil {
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
