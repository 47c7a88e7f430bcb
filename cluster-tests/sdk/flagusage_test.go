package sdk_test

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/open-feature/go-sdk/openfeature"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/flags/provider"
)

func putPlainFlag(t *testing.T, f *flags.Flags, key string) {
	t.Helper()
	item, err := f.Put(t.Context(), &flags.PutRequest{Key: key, Definition: `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on"}`})
	if err := cmp.Or(err, f.WaitFor(t.Context(), item.GetRevision())); err != nil {
		t.Fatal(err)
	}
}

func TestClientReportsFlagUsageOnClose(t *testing.T) {
	c := cluster.ClientFor(t)
	project := fmt.Sprint(rand.Uint64())
	putPlainFlag(t, c.Flags(project), "f")

	for range 7 {
		c.Flags(project).Bool(t.Context(), "f", false, nil)
	}

	if err := c.Close(); err != nil {
		t.Fatal(err)
	}

	f := cluster.ClientFor(t).Flags(project)
	eventually(t, "7 evaluations", func() bool {
		u, err := f.Usage(t.Context(), "f", 0)
		return err == nil && len(u.Variants) == 1 && u.Variants[0].Variant == "on" && u.Variants[0].Count == 7
	})
}

func TestExperimentCountsEachUnitOnceUntilStopped(t *testing.T) {
	ctx := t.Context()
	f := cluster.ClientFor(t).Flags(fmt.Sprint(rand.Uint64()), flags.Env("test"))

	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	putPlainFlag(t, f, "f")
	must(f.StartExperiment(ctx, &flags.StartExperimentRequest{Key: "f", Control: "off", Metrics: []string{"paid"}}))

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

	r, err := f.Results(ctx, &flags.ResultsRequest{Key: "f"})
	if len(r.GetResults()) != 1 || r.Results[0].Exposures != 11 || r.Results[0].Conversions != 5 {
		t.Errorf("Results() = %v, %v, want 5 conversions of 11 exposures", r, err)
	}

	must(nil, f.DeleteExperiment(ctx, "f"))
	for e, err := range f.Experiments(ctx) {
		t.Errorf("got %v, %v, want no experiments", e, err)
	}
}
