package catalog

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func TestASettingChangesOnlyFromTheExpectedRevision(t *testing.T) {
	c := setUp(t, 1)
	at := func(revision uint64) SettingEdit { return SettingEdit{Kind: "k", Name: "a", Expected: &revision} }
	rejected(c, OpEditSetting, at(1), fsm.Conflict)
	equal(t, "first revision", done[Setting](c, OpEditSetting, at(0)).Revision, 1)
	rejected(c, OpEditSetting, at(0), fsm.Conflict)
	equal(t, "second revision", done[Setting](c, OpEditSetting, at(1)).Revision, 2)
	rejected(c, OpEditSetting, at(1), fsm.Conflict)
	done[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Delete: true})
	rejected(c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Delete: true}, fsm.NotFound)
	equal(t, "revision after a deletion", done[Setting](c, OpEditSetting, at(0)).Revision, 4)
}

func TestKindsOfSettingsAreSeparate(t *testing.T) {
	c := setUp(t, 1)
	b := done[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", Value: []byte{1}})
	a := done[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Value: []byte{2}})
	done[Setting](c, OpEditSetting, SettingEdit{Kind: "ka", Name: "c"})
	equal(t, "settings", read(c, func(r kv.Reader) ([]Setting, error) { return Settings(r, "k") }), []Setting{a, b})
	equal(t, "revision", read(c, func(r kv.Reader) (uint64, error) { return SettingsRevision(r, "k") }), 2)
}

func TestAnEditCanDependOnAllSettingsOfItsKind(t *testing.T) {
	c := setUp(t, 1)
	done[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", ExpectedKind: new(uint64(0))})
	rejected(c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", ExpectedKind: new(uint64(0))}, fsm.Conflict)
	done[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", ExpectedKind: new(uint64(1))})
}
