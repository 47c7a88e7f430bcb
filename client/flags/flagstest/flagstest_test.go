package flagstest

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/flags"
)

func TestOverrides(t *testing.T) {
	d := New(t)
	d.Load("../testdata/flags.json")

	for i, step := range []struct {
		do       func()
		key      string
		ann, bob bool
	}{
		{func() {}, "child", false, false},
		{func() { d.SetFor("base", "ann", true) }, "child", true, false},
		{func() { d.Set("base", true) }, "child", true, true},
		{func() { d.Reset("base") }, "child", false, false},
		{func() { d.Set("new", true); d.SetFor("new", "ann", false) }, "new", false, true},
		{func() {}, "launch", false, false},
		{func() { d.Advance(100 * 365 * 24 * time.Hour) }, "launch", true, true},
	} {
		step.do()
		for who, want := range map[string]bool{"ann": step.ann, "bob": step.bob} {
			if got := d.Flags.BoolDetails(t.Context(), step.key, !want, flags.Context{"targetingKey": who}); got.Value != want {
				t.Errorf("step %d, %s: got %+v, want %t", i, who, got, want)
			}
		}
	}
}
