package experiments_test

import (
	"fmt"
	"slices"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/flags"
)

const definition = `{"control":"off","metrics":["paid","clicked"]}`

type cluster struct {
	*servetest.Cluster
	t *testing.T
}

// newCluster returns a cluster with the flag "f" and a running experiment for it.
func newCluster(t *testing.T) cluster {
	c := cluster{servetest.New(t, nil, flags.Type), t}
	t.Cleanup(c.Close)

	req := &pb.PutRequest{Project: "p", Key: "f", Definition: `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"}`}
	if _, err := pb.NewFlagsClient(c.Conn).Put(t.Context(), req); err != nil {
		t.Fatal(err)
	}

	c.request(200, "PUT", "/f", definition)
	return c
}

// request sends a request to the experiments API, checks its status and returns the response.
func (c cluster) request(status int, method, path, body string) map[string]any {
	c.t.Helper()
	got, resp := c.REST(method, "/api/v1/experiments/p"+path, body)
	if got != status {
		c.t.Fatalf("%s %s %s: got %d %v, want %d", method, path, body, got, resp, status)
	}
	return resp
}

// expose records an exposure and checks whether it was counted.
func (c cluster) expose(unit, variant string, wantCounted bool) {
	c.t.Helper()
	if resp := c.request(200, "POST", "/f/exposures", fmt.Sprintf(`{"unit":%q,"variant":%q}`, unit, variant)); resp["counted"] != wantCounted {
		c.t.Errorf("%s: got %v, want counted %v", unit, resp, wantCounted)
	}
}

func TestResultsAddUpAllShards(t *testing.T) {
	c := newCluster(t)
	for variant, n := range map[string][2]int{"on": {70, 56}, "off": {80, 48}} {
		for i := range n[0] {
			c.expose(fmt.Sprint(variant, i), variant, true)
		}
		c.expose(variant+"0", "on", false)
		for i := range 2 * n[1] {
			c.request(200, "POST", "/f/conversions", fmt.Sprintf(`{"unit":"%s%d","metric":"paid"}`, variant, i/2))
		}
	}

	for id, s := range c.Shards {
		if s.CommandCount(state.OpExpose) == 0 {
			t.Errorf("shard %d has no units", id)
		}
	}

	for confidence, verdict := range map[float64]string{0: "higher", 0.999: "inconclusive"} {
		resp, err := pb.NewExperimentsClient(c.Conn).GetResults(t.Context(), &pb.ResultsRequest{Project: "p", Key: "f", Confidence: confidence})
		var got []string
		for _, v := range resp.GetResults() {
			got = append(got, fmt.Sprintf("%s %s %d/%d %s", v.Metric, v.Variant, v.Conversions, v.Exposures, v.Comparison.GetVerdict()))
		}

		want := []string{"clicked off 0/80 ", "clicked on 0/70 too_few_units", "paid off 48/80 ", "paid on 56/70 " + verdict}
		if !slices.Equal(got, want) || resp.Crossovers != 1 {
			t.Errorf("got %v, %v, want %q and one crossover", resp, err, want)
		}
	}
}

func TestStopKeepsUnitsAndRestartDiscardsThem(t *testing.T) {
	c := newCluster(t)
	c.expose("ann", "on", true)
	c.request(200, "POST", "/f/stop", "{}")
	c.expose("bob", "on", false)
	c.request(200, "PUT", "/f", definition)
	c.expose("ann", "on", false)
	c.expose("bob", "on", true)
	c.request(409, "PUT", "/f", `{"control":"off","metrics":["other"]}`)
	c.request(200, "PUT", "/f", `{"control":"off","metrics":["other"],"restart":true}`)

	c.expose("ann", "on", true)
	if n := c.ShardForKey("ann").CommandCount(state.OpDrop); n != 1 {
		t.Errorf("got %d drops, want 1", n)
	}
}

func TestInterruptedDeleteExposesNoPartialResults(t *testing.T) {
	c := newCluster(t)
	c.ShardForKey("ann").Fault = servetest.Lost
	c.request(504, "DELETE", "/f", "")
	c.request(409, "GET", "/f", "")
	c.expose("ann", "on", false)
	c.request(200, "DELETE", "/f", "")
	c.request(404, "GET", "/f", "")
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	c := newCluster(t)
	c.request(404, "PUT", "/g", definition)
	c.request(400, "PUT", "/f", `{"control":"blue","metrics":["paid"]}`)
	c.request(400, "PUT", "/f", `{"control":"off"}`)
	c.request(400, "POST", "/f/exposures", `{"variant":"on"}`)
	c.request(400, "POST", "/f/exposures", `{"unit":"ann","variant":"blue"}`)
	c.request(404, "POST", "/f/exposures", `{"env":"other","unit":"ann","variant":"on"}`)
	c.request(400, "POST", "/f/conversions", `{"unit":"ann","metric":"payed"}`)
	c.request(400, "GET", "/f?confidence=95", "")
	c.request(400, "GET", "/f?confidence=NaN", "")
}

func TestShardSplitsPreserveUnitCounts(t *testing.T) {
	c := newCluster(t)
	variants := []string{"off", "on"}
	for i := range 40 {
		c.expose(fmt.Sprint(i), variants[i%2], true)
	}

	c.expose("0", "on", false)
	c.SplitAll()

	for i := range 40 {
		c.expose(fmt.Sprint(i), variants[i%2], false)
		c.request(200, "POST", "/f/conversions", fmt.Sprintf(`{"unit":"%d","metric":"paid"}`, i))
	}

	c.SplitBefore(2)
	resp, err := pb.NewExperimentsClient(c.Conn).GetResults(t.Context(), &pb.ResultsRequest{Project: "p", Key: "f"})
	if err != nil || len(resp.Results) != 4 || resp.Crossovers != 1 {
		t.Fatalf("got %v, %v; want 4 results and one crossover", resp, err)
	}

	for _, v := range resp.Results[2:] {
		if v.Exposures != 20 || v.Conversions != 20 {
			t.Errorf("got %v, want 20 exposures and conversions", v)
		}
	}

	c.SplitAll()
	c.request(200, "DELETE", "/f", "")

	for id, s := range c.Shards {
		if s.CommandCount(state.OpDrop) == 0 {
			t.Errorf("shard %d has not dropped the run", id)
		}
	}
}

func TestExposuresAreIgnoredWhileFlagIsKilledOrDisabled(t *testing.T) {
	c := newCluster(t)
	c.REST("POST", "/api/v1/flags/p/f/kill", `{}`)
	c.expose("ann", "off", false)
	c.REST("POST", "/api/v1/flags/p/f/kill", `{"lift":true}`)
	c.expose("ann", "on", true)
	c.REST("PUT", "/api/v1/flags/p/f", `{"state":"DISABLED","variants":{"on":true,"off":false}}`)
	c.expose("bob", "off", false)
}

func TestSampleRatioMismatchOverridesVerdict(t *testing.T) {
	c := newCluster(t)
	for i := range 200 {
		c.expose(fmt.Sprint(i), map[bool]string{true: "on", false: "off"}[i%4 == 0], true)
	}

	for rules, want := range map[string]bool{
		`"targeting":{"if":[{"var":"staff"},"on",{"fractional":[["on",25],["off",75]]}]}`: false,
		`"targeting":{"fractional":[{"var":"org"},["on"],["off"]]}`:                       true,
		`"rollout":{"variant":"on","steps":[{"at":"1999-01-01T00:00:00Z","percent":50}]}`: true,
	} {
		c.REST("PUT", "/api/v1/flags/p/f", `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off",`+rules+`}`)
		resp, err := pb.NewExperimentsClient(c.Conn).GetResults(t.Context(), &pb.ResultsRequest{Project: "p", Key: "f"})
		if err != nil || resp.SampleRatioPValue == nil || resp.SampleRatioMismatch != want || (resp.Results[1].Comparison.Verdict == "sample_ratio_mismatch") != want {
			t.Errorf("%s: got %v, %v, want a mismatch: %v", rules, resp, err, want)
		}
	}
}

func TestWeightChangeCausesMismatchOnlyWhileRunning(t *testing.T) {
	for _, stop := range []bool{false, true} {
		c := newCluster(t)
		api := pb.NewExperimentsClient(c.Conn)

		split := func(on int) {
			c.REST("PUT", "/api/v1/flags/p/f", fmt.Sprintf(`{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off",
				"targeting":{"fractional":[["on",%d],["off",%d]]}}`, on, 100-on))
		}

		split(50)
		if _, err := api.StartExperiment(t.Context(), &pb.StartExperimentRequest{Project: "p", Key: "f", Control: "off", Metrics: []string{"paid"}, Restart: true}); err != nil {
			t.Fatal(err)
		}

		for i := range 100 {
			c.expose(fmt.Sprint(i), []string{"on", "off"}[i%2], true)
		}

		if stop {
			c.REST("POST", "/api/v1/experiments/p/f/stop", "")
			split(90)
		} else {
			split(100)
			for i := range 100 {
				c.expose(fmt.Sprint("late", i), "on", true)
			}
		}

		if resp, err := api.GetResults(t.Context(), &pb.ResultsRequest{Project: "p", Key: "f"}); resp.GetSampleRatioMismatch() == stop {
			t.Errorf("stopped %t: got %v, %v, want a mismatch only if the experiment kept running", stop, resp, err)
		}
	}
}
