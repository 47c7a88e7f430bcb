package sim

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/activity"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// Duplicate events are detected only within the same clock hour, so both attempts must give the event the same timestamp.
func TestActivityImportRetriedInNextHourIsDeduplicated(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		o.awaitReady()
		ctx := o.t.Context()
		shop := o.sdk.Activity().Project("shop")
		o.ok(o.sdk.Activity().ConfigureProject(ctx, "shop", activity.ProjectConfig{}, nil))

		nextHour := time.Now().Truncate(time.Hour).Add(time.Hour)
		time.Sleep(time.Until(nextHour) - time.Second)
		first, _ := o.preferredServer()
		o.net.Cut(network.Link{From: first.ip, To: clientIPs[0]})
		o.ok(shop.Import(ctx, activity.FormatSegment, []string{`{"type":"track","userId":"ann","event":"Paid"}`}, nil))
		o.net.HealAll()

		person, err := shop.GetPerson(ctx, "ann", nil)
		o.must(err)
		if len(person.Events) != 1 {
			o.t.Errorf("got %d events, want 1", len(person.Events))
		}
	})
}
