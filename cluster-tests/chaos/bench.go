package chaos

import (
	"context"
	"encoding/json"
	"fmt"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
)

// benchKeys is the number of rate-limit keys that holdfast bench uses, and benchResource is the resource that it checks.
const (
	benchKeys     = 20
	benchResource = "benched"
)

// prepareBench creates the rate-limit policy for benchResource. The limit is too high to deny anything, so the rate-limit
// counters record every check.
func prepareBench(cl *client.Client) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	_, err := limits.CreateAndAssignPolicy(ctx, cl, &limitspb.CreatePolicyRequest{Name: benchResource, Algorithm: "fixed_window", RateLimit: 10_000_000, TimeWindow: 360 * 24 * 3600})
	return err
}

// bench runs holdfast bench as a separate process that is unaware of the faults. The number of operations it reports must match
// the usage that the rate-limit counters have recorded.
func (r *run) bench() {
	const length = 10 * time.Second
	cmd := r.c.command("bench", "limit-check", "--clients", "8", "--keys", fmt.Sprint(benchKeys), "--duration", length.String(),
		"--warmup", "0s", "--resource", benchResource, "-o", "json")
	printed, err := cmd.Output()
	if err != nil {
		r.violate("holdfast bench: %v\n%s", err, printed)
		return
	}

	var reported struct{ Ops, Errors, Unknown uint64 }
	if err := json.Unmarshal(printed, &reported); err != nil {
		r.violate("holdfast bench printed %q: %v", printed, err)
		return
	}

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()

	var counted uint64
	for i := range benchKeys {
		d, err := r.w.clients[0].Limits().Peek(ctx, sdklimits.Request{Client: fmt.Sprint("client-", i), Resource: benchResource})
		if err != nil || len(d.Limits) != 1 {
			r.violate("count of client %d: %d limits, %v", i, len(d.Limits), err)
			return
		}
		counted += uint64(d.Limits[0].Used)
	}

	r.t.Logf("holdfast bench: %d operations, %d of unknown outcome, %d failed; %d counted", reported.Ops, reported.Unknown, reported.Errors, counted)
	if reported.Ops == 0 {
		r.recordShortfall("holdfast bench reports no operation")
	}
	if reported.Errors > 0 || counted < reported.Ops || counted > reported.Ops+reported.Unknown {
		r.violate("holdfast bench reports %d operations, %d of unknown outcome and %d failed, but the counters have %d", reported.Ops, reported.Unknown, reported.Errors, counted)
	}
}
