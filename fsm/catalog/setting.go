package catalog

import (
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Setting is a named value that a data type stores in the catalog because every node needs it. The value is opaque to the
// catalog. Kind groups the settings that serve the same purpose.
type Setting struct {
	Kind     string
	Name     string
	Value    []byte `json:",omitempty"`
	Actor    string `json:",omitempty"`
	Updated  fsm.Time
	Revision uint64 // never repeated within a kind, not even after a deletion
	// Rewound accumulates the rewinds of shard time since Value was stored. Readers must convert the times in Value with the
	// methods of fsm.Rewind, so that expired items stay expired.
	Rewound fsm.Rewind `json:",omitzero"`
	// Previous is the setting that an edit has replaced or deleted. It is only in the result of an edit with WantPrevious.
	Previous *Setting `json:",omitempty"`
}

// SettingEdit stores or deletes a setting.
type SettingEdit struct {
	Kind   string
	Name   string
	Value  []byte `json:",omitempty"`
	Delete bool   `json:",omitempty"`
	// Expected is the revision that the setting must have; 0 means that it must not exist. nil disables the check.
	Expected *uint64 `json:",omitempty"`
	Actor    string  `json:",omitempty"`
	// ExpectedKind, if not nil, must equal the current SettingsRevision of Kind. Use it for an edit that depends on other
	// settings of the same kind.
	ExpectedKind *uint64 `json:",omitempty"`
	// WantPrevious requests Setting.Previous. It needs fsm.IdempotencyLevel.
	WantPrevious bool `json:",omitempty"`
}

// MaxSettings is the maximum number of settings of one kind. Every node keeps all of them in memory.
const MaxSettings = 10_000

// settingKind summarizes the settings of one kind.
type settingKind struct {
	Revision uint64
	Count    int
}

func settingKey(kind, name string) []byte { return []byte(prefixSetting + kind + "\x00" + name) }

func (owners SettingOwners) editSetting(tx *fsm.Tx, body *Body[SettingEdit]) (none Body[Setting], err error) {
	req := &body.V
	if owner := owners.typeOf(req.Kind); owner != TypeID { // API keys must stay revocable during a restore
		if err := tx.CheckFence(owner); err != nil {
			return none, err
		}
	}

	key := settingKey(req.Kind, req.Name)
	kindKey := []byte(prefixSettingKind + req.Kind)
	old, found, err := get[Setting](tx, key)
	if err != nil {
		return none, err
	}

	kind, _, err := get[settingKind](tx, kindKey)
	switch {
	case err != nil:
		return none, err
	case req.ExpectedKind != nil && *req.ExpectedKind != kind.Revision:
		return none, fsm.Errorf(fsm.Conflict, "another %s was changed at the same time: try again", req.Kind)
	case req.Delete && !found:
		return none, fsm.Errorf(fsm.NotFound, "no %s %+q", req.Kind, req.Name)
	case req.Expected != nil && *req.Expected == 0 && found:
		return none, fsm.Errorf(fsm.Conflict, "the %s %+q already exists", req.Kind, req.Name)
	case req.Expected != nil && *req.Expected != old.Revision:
		return none, fsm.Errorf(fsm.Conflict, "the %s %+q has revision %d, not %d: read it again", req.Kind, req.Name, old.Revision, *req.Expected)
	case !found && kind.Count >= MaxSettings:
		return none, fsm.Errorf(fsm.Exhausted, "cannot add a %s: the maximum is %d; delete one first", req.Kind, MaxSettings)
	}

	kind.Revision++
	s := Setting{Kind: req.Kind, Name: req.Name, Value: req.Value, Actor: req.Actor, Updated: tx.Now(), Revision: kind.Revision}
	if !found {
		kind.Count++
	}

	if req.Delete {
		kind.Count--
		tx.Delete(key)
	} else {
		set(tx, key, s)
	}

	set(tx, kindKey, kind)
	if req.WantPrevious && found {
		s.Previous = &old
	}
	return Body[Setting]{s}, nil
}

// SettingsRevision returns a counter that increases whenever a setting of the given kind changes. r is a view of the
// catalog's keys.
func SettingsRevision(r kv.Reader, kind string) (uint64, error) {
	k, _, err := get[settingKind](r, []byte(prefixSettingKind+kind))
	return k.Revision, err
}

// Settings returns the settings of a kind, ordered by name. r is a view of the catalog's keys.
func Settings(r kv.Reader, kind string) ([]Setting, error) {
	return under[Setting](r, string(settingKey(kind, "")))
}
