package catalog

import (
	"cmp"

	"github.com/holdfastdb/holdfast/fsm"
)

// rewind implements fsm.Type.Rewind. The timestamps of events and audit entries are left unchanged.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	switch string(key[:1]) {
	case prefixAssignment:
		return rewindAssignment(tx, key, r)
	case prefixSetting:
		return rewindSetting(tx, key, r)
	}
	return nil
}

func rewindAssignment(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	a, _, err := get[Assignment](tx, key)
	if err != nil || r.Date(a.To) == a.To {
		return err
	}

	e, err := beginEdit(tx)
	if err != nil {
		return err
	}

	a.From, a.To = min(a.From, r.To-1), r.Date(a.To) // the assignment must still begin before it ends
	set(tx, key, a)
	e.recordChange(Change{Client: a.Client})
	set(tx, []byte(keyCluster), e.cluster)
	return nil
}

func rewindSetting(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	s, _, err := get[Setting](tx, key)
	if err != nil {
		return err
	}

	kindKey := []byte(prefixSettingKind + s.Kind)
	kind, _, err := get[settingKind](tx, kindKey)
	if err != nil {
		return err
	}

	kind.Revision++ // makes nodes reload the setting
	s.Revision, s.Updated = kind.Revision, r.Past(s.Updated)
	s.Rewound = fsm.Rewind{From: max(s.Rewound.From, r.From), To: min(cmp.Or(s.Rewound.To, r.To), r.To)}
	set(tx, key, s)
	set(tx, kindKey, kind)
	return nil
}
