package sdk_test

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/provider"
)

func putPlainFlag(t *testing.T, f *flags.Set, key string) {
	t.Helper()
	item, err := f.Put(t.Context(), key, flags.Boolean(true), nil)
	if err == nil {
		err = f.WaitFor(t.Context(), item.Revision)
	}
	if err != nil {
		t.Fatal(err)
	}
}

func TestClientReportsFlagUsageOnClose(t *testing.T) {
	c := cluster.ClientFor(t)
	project := fmt.Sprint(rand.Uint64())
	putPlainFlag(t, c.Flags().Set(project, nil), "f")

	for range 7 {
		c.Flags().Set(project, nil).Bool(t.Context(), "f", false, nil)
	}

	if err := c.Close(); err != nil {
		t.Fatal(err)
	}

	f := cluster.ClientFor(t).Flags().Set(project, nil)
	eventually(t, "7 evaluations", func() bool {
		u, err := f.GetUsage(t.Context(), "f", nil)
		return err == nil && len(u.Variants) == 1 && u.Variants[0].Variant == "on" && u.Variants[0].Count == 7
	})
}

func TestExperimentCountsEachUnitOnceUntilStopped(t *testing.T) {
	ctx := t.Context()
	f := cluster.ClientFor(t).Flags().Set(fmt.Sprint(rand.Uint64()), &flags.SetOptions{Env: "test"})

	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	putPlainFlag(t, f, "f")
	must(f.StartExperiment(ctx, "f", "off", []string{"paid"}, nil))

	for i := range 20 {
		must(f.Expose(ctx, "f", fmt.Sprint(i%10), "on"))
		must(f.Convert(ctx, "f", fmt.Sprint(i%4), "paid"))
	}

	var tracker openfeature.Tracker = provider.New(f)
	for _, event := range []string{"exposure", "paid"} {
		tracker.Track(ctx, event, openfeature.NewEvaluationContext("ann", nil), openfeature.NewTrackingEventDetails(0).Add("flag", "f").Add("variant", "on"))
	}

	must(f.StopExperiment(ctx, "f"))
	must(f.Expose(ctx, "f", "late", "on"))

	r, err := f.GetExperimentResults(ctx, "f", nil)
	if len(r.GetResults()) != 1 || r.Results[0].Exposures != 11 || r.Results[0].Conversions != 5 {
		t.Errorf("GetExperimentResults() = %v, %v, want 5 conversions of 11 exposures", r, err)
	}

	must(nil, f.DeleteExperiment(ctx, "f"))
	for e, err := range f.ListExperiments(ctx) {
		t.Errorf("got %v, %v, want no experiments", e, err)
	}
}
