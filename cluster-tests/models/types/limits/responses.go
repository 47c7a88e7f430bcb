package limits

import (
	"errors"
	"fmt"
	"time"

	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// CheckResponse implements models.ResponseChecker: if limits apply to a request, the response must list them.
func (l *model) CheckResponse(op *history.Op) error {
	in := op.Input.(Op)
	if !in.Limited || op.Outcome != history.Definite {
		return nil
	}

	switch in.Kind {
	case KindCheck, KindPeek, KindStatus, KindReserve, KindRecord:
	case KindLease:
		if op.Trace.Shard == 0 {
			return nil // see JudgeLocal
		}
	default:
		return nil
	}

	if len(limitStatesOf(op.Output)) == 0 {
		return errors.New("a limit applies to the request, but the response has none")
	}
	return nil
}

// IsLocal implements models.LocalJudge. The SDK may decide without a shard if it has a lease, if it applies a policy's
// fallback, or if no limit applies.
func (l *model) IsLocal(op *history.Op) bool {
	in := op.Input.(Op)
	d, _ := op.Output.(sdklimits.Decision)
	return in.Kind == KindLease || d.Fallback || !in.Limited
}

// EndsWithOptionalMark implements models.Marker. A mark is a command that confirms hold 0, which never exists. It changes
// no counter, but prevents other attempts (retries) of the same request from refunding the reservation.
//
// If a request has a single limit, the attempt that creates the reservation responds without sending a mark. Any other
// attempt finds the existing reservation and sends a mark. If such an attempt stalls, its mark can reach the log after the
// client has received the response. TestLateMarkChangesNoCountersOrResponses in
// rpc/types/limits shows that this is harmless.
func (*model) EndsWithOptionalMark(executions []models.Execution) bool {
	if len(executions) != 2 || executions[0].Call.Op != limits.OpReserve || executions[1].Call.Op != limits.OpSettle {
		return false
	}

	var reserve limits.ReserveRequest
	var mark limits.SettleRequest
	if reserve.Decode(executions[0].Call.Body) != nil || mark.Decode(executions[1].Call.Body) != nil {
		return false
	}
	return len(reserve.Limits) == 1 && mark.ID == 0 && mark.Mode == limits.Confirm && executions[1].Result.Code == fsm.NotFound
}

// Compare implements models.Model.
func (l *model) Compare(op *history.Op, executions []models.Execution) error {
	in := op.Input.(Op)
	if len(executions) == 0 && (in.Kind == KindCommit || in.Kind == KindRefund || in.Kind == KindRelease || len(limitStatesOf(op.Output)) > 0) {
		return fmt.Errorf("acknowledged, but no log has a command for it")
	}

	switch got := op.Output.(type) {
	case sdklimits.Decision:
		return compareDecision(&got, executions)
	case []sdklimits.State:
		t, err := limits.DecodeTakeResult(executions[0].Result.Body)
		if err != nil {
			return err
		}
		return compareRows(got, t.Limits, executions[0].Time)
	case int:
		n := 0
		for _, x := range executions {
			r, err := limits.DecodeResetResult(x.Result.Body)
			if err != nil {
				return err
			}
			n += int(r.Reset)
		}

		if got != n {
			return fmt.Errorf("%d counters were reset, the model says %d", got, n)
		}
	}

	return nil
}

func compareDecision(got *sdklimits.Decision, executions []models.Execution) error {
	allowed := true
	decided := 0
	var last limits.TakeResult
	for _, x := range executions {
		if x.Call.Op == limits.OpSettle {
			continue
		}
		if x.Result.Code != fsm.OK {
			return fmt.Errorf("the command has a response, but the model rejects it: %s", x.Result.Code)
		}

		var err error
		if last, err = limits.DecodeTakeResult(x.Result.Body); err != nil {
			return err
		}

		decided++
		allowed = allowed && last.Allowed
	}

	if got.Allowed != allowed {
		return fmt.Errorf("allowed is %v, the model says %v", got.Allowed, allowed)
	}
	if decided != 1 { // a multi-shard response merges several results, so only Allowed is compared
		return nil
	}
	return compareRows(got.Limits, last.Limits, executions[0].Time)
}

func compareRows(rows []sdklimits.State, results []limits.LimitResult, now fsm.Time) error {
	if len(rows) != len(results) {
		return fmt.Errorf("%d limits in the response, the model has %d", len(rows), len(results))
	}

	for i, r := range results {
		want := sdklimits.State{
			PolicyID: catalog.PolicyID(r.Policy), Remaining: r.Remaining, Used: r.Used, Denied: r.Denied, Shadow: r.Shadow,
			ResetAt: time.UnixMilli(int64(now) + r.ResetIn),
		}

		switch {
		case r.Denied && r.RetryIn < 0:
			want.RetryAfter = -time.Second
		case r.Denied:
			want.RetryAfter = time.Duration(r.RetryIn) * time.Millisecond
		}

		got := rows[i]
		if got.PolicyID != want.PolicyID || got.Remaining != want.Remaining || got.Used != want.Used || got.Denied != want.Denied ||
			got.Shadow != want.Shadow || !got.ResetAt.Equal(want.ResetAt) || (got.RetryAfter-want.RetryAfter).Abs() > time.Microsecond {
			return fmt.Errorf("limit %s: the response is %+v, the model says %+v", want.PolicyID, got, want)
		}
	}

	return nil
}
