package catalog

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func TestSettingEditChecksExpectedRevision(t *testing.T) {
	c := setUp(t, 1)
	editAtRevision := func(revision uint64) SettingEdit { return SettingEdit{Kind: "k", Name: "a", Expected: &revision} }
	mustReject(c, OpEditSetting, editAtRevision(1), fsm.Conflict)
	equal(t, "first revision", mustApply[Setting](c, OpEditSetting, editAtRevision(0)).Revision, 1)
	mustReject(c, OpEditSetting, editAtRevision(0), fsm.Conflict)
	equal(t, "second revision", mustApply[Setting](c, OpEditSetting, editAtRevision(1)).Revision, 2)
	mustReject(c, OpEditSetting, editAtRevision(1), fsm.Conflict)
	mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Delete: true})
	mustReject(c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Delete: true}, fsm.NotFound)
	equal(t, "revision after a deletion", mustApply[Setting](c, OpEditSetting, editAtRevision(0)).Revision, 4)
}

func TestSettingEditReturnsThePreviousSettingOnRequest(t *testing.T) {
	c := setUp(t, 1)
	edit := SettingEdit{Kind: "k", Name: "a", Value: []byte{1}, WantPrevious: true}
	first := mustApply[Setting](c, OpEditSetting, edit)
	equal(t, "previous of a new setting", first.Previous, nil)

	second := mustApply[Setting](c, OpEditSetting, edit)
	equal(t, "previous of a change", second.Previous, &first)

	second.Previous = nil // it is not stored
	edit.Delete = true
	equal(t, "previous of a deletion", mustApply[Setting](c, OpEditSetting, edit).Previous, &second)
}

func TestKindsOfSettingsAreSeparate(t *testing.T) {
	c := setUp(t, 1)
	b := mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", Value: []byte{1}})
	a := mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", Value: []byte{2}})
	mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "ka", Name: "c"})
	equal(t, "settings", read(c, func(r kv.Reader) ([]Setting, error) { return Settings(r, "k") }), []Setting{a, b})
	equal(t, "revision", read(c, func(r kv.Reader) (uint64, error) { return SettingsRevision(r, "k") }), 2)
}

func TestAnEditCanDependOnAllSettingsOfItsKind(t *testing.T) {
	c := setUp(t, 1)
	mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "a", ExpectedKind: new(uint64(0))})
	mustReject(c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", ExpectedKind: new(uint64(0))}, fsm.Conflict)
	mustApply[Setting](c, OpEditSetting, SettingEdit{Kind: "k", Name: "b", ExpectedKind: new(uint64(1))})
}
