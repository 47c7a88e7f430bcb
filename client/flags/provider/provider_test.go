package provider

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/flagstest"
)

func TestOpenFeatureGetsValuesErrorsAndEvents(t *testing.T) {
	d := flagstest.New(t)
	ctx := t.Context()

	for key, value := range map[string]any{"b": true, "s": "x", "i": 7, "f": 0.5, "o": map[string]int{"a": 1}} {
		d.SetFor(key, "ann", value)
	}

	if err := openfeature.SetProviderAndWait(New(d.Flags)); err != nil {
		t.Fatal(err)
	}

	defer openfeature.Shutdown()
	c := openfeature.NewDefaultClient()
	ann := openfeature.NewEvaluationContext("ann", nil)

	got := fmt.Sprintln(c.Boolean(ctx, "b", false, ann), c.String(ctx, "s", "", ann), c.Int(ctx, "i", 0, ann), c.Float(ctx, "f", 0, ann), c.Object(ctx, "o", nil, ann))
	if want := "true x 7 0.5 map[a:1]\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}

	for key, want := range map[string]openfeature.ErrorCode{"s": openfeature.TypeMismatchCode, "missing": openfeature.FlagNotFoundCode} {
		if got, _ := c.BooleanValueDetails(ctx, key, true, ann); !got.Value || got.ErrorCode != want {
			t.Errorf("%s: got %+v, want the default and %s", key, got, want)
		}
	}

	changed := make(chan []string, 1)
	c.AddHandler(openfeature.ProviderConfigChange, new(func(e openfeature.EventDetails) { changed <- e.FlagChanges }))
	d.Set("b", false)
	if got := <-changed; !slices.Equal(got, []string{"b"}) {
		t.Errorf("got changes of %v, want b", got)
	}
}

func TestEventsAreCoalescedForSlowReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := flagstest.New(t)
		p := New(d.Flags)
		if err := p.Init(openfeature.EvaluationContext{}); err != nil {
			t.Fatal(err)
		}
		defer p.Shutdown()

		for _, key := range []string{"a", "c", "b", "c"} {
			d.Set(key, d.Flags.Revision())
			synctest.Wait()
		}

		if got, want := fmt.Sprint((<-p.events).FlagChanges, (<-p.events).FlagChanges), "[a] [b c]"; got != want {
			t.Errorf("got %s, want %s", got, want)
		}
	})
}

func TestEventsForStatusTransitions(t *testing.T) {
	errUnreachable := errors.New("away")
	notReady := flags.Status{Err: errUnreachable}

	stale := flags.Status{Ready: true, Err: errUnreachable}
	current := flags.Status{Ready: true}
	for statuses, want := range map[[2]flags.Status]string{
		{notReady, notReady}: "", {stale, stale}: "", {current, current}: "",
		{notReady, current}: "PROVIDER_READY", {stale, current}: "PROVIDER_READY", {current, stale}: "PROVIDER_STALE",
	} {
		var got string
		for _, e := range eventsOf(statuses[0], statuses[1], nil) {
			got += string(e.EventType)
		}
		if got != want {
			t.Errorf("%+v: got %q, want %q", statuses, got, want)
		}
	}
}
