package flags_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/flagstest"
)

func equal[T comparable](t *testing.T, got, want T) {
	t.Helper()
	if got != want {
		t.Errorf("got %v, want %v", got, want)
	}
}

// newLoadedDouble returns a test double with the flags of testdata/flags.json.
func newLoadedDouble(t *testing.T) *flagstest.Double {
	d := flagstest.New(t)
	d.Load("testdata/flags.json")
	return d
}

func TestEvaluationReturnsDefaultOnTypeMismatch(t *testing.T) {
	d := newLoadedDouble(t)
	ctx := t.Context()
	type size struct{ Width int }
	d.Set("big", int64(1<<53+1))
	d.Set("two", 2)
	d.Set("half", 0.5)
	d.Set("size", size{3})
	equal(t, d.Flags.Int(ctx, "big", 0, nil), 1<<53+1)
	equal(t, d.Flags.Float(ctx, "two", 0, nil), 2)
	equal(t, d.Flags.Float(ctx, "half", 0, nil), 0.5)
	equal(t, flags.Object(ctx, d.Flags, "size", size{}, nil), size{3})
	equal(t, flags.Object(ctx, d.Flags, "two", size{7}, nil), size{7})
	equal(t, d.Flags.Int(ctx, "half", 7, nil), 7)
	equal(t, d.Flags.Bool(ctx, "disabled", true, nil), true)
	equal(t, d.Flags.BoolDetails(ctx, "disabled", true, nil).Reason, "DISABLED")
	equal(t, d.Flags.StringDetails(ctx, "base", "", nil).ErrorCode, flags.CodeTypeMismatch)
	equal(t, d.Flags.BoolDetails(ctx, "missing", true, nil).ErrorCode, flags.CodeNotFound)
}

func TestStaticAndFractionalFlagsDoNotAllocate(t *testing.T) {
	d := newLoadedDouble(t)
	ctx := t.Context()
	evalCtx := flags.Context{"targetingKey": "u2"}
	equal(t, testing.AllocsPerRun(100, func() { d.Flags.Bool(ctx, "base", true, evalCtx) }), 0)
	equal(t, testing.AllocsPerRun(100, func() { d.Flags.String(ctx, "banner", "", evalCtx) }), 0)
}

func TestExplainMentionsUnmetPrerequisite(t *testing.T) {
	got, steps := newLoadedDouble(t).Flags.Explain(t.Context(), "child", nil)
	if string(got.Value) != "false" || !strings.Contains(strings.Join(steps, "\n"), "base") {
		t.Errorf("got %s, %q, want false because of base", got.Value, steps)
	}
}

func TestOnUpdateReportsDependentFlagsUntilStopped(t *testing.T) {
	d := newLoadedDouble(t)
	var got []string
	stop := d.Flags.OnUpdate(func(u flags.Update) { got = append(got, u.Flags...) })
	d.Set("base", true)
	stop()

	d.Set("other", true)
	if want := []string{"base", "child"}; !slices.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}
