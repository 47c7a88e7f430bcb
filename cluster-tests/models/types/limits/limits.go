// Package limits contains the reference model and the workloads for rate limits in cluster tests.
//
// Responses are verified in three independent ways. The model (limits.go, meter.go) replays each shard's log and
// recomputes every result. The admission checks (admissions.go) verify that no interval exceeds an algorithm's rate
// guarantee, both from the log and from the client history alone. Porcupine (porcupine.go) checks the linearizability of
// single counters. sim.go and chaos.go contain the workloads for simulated and real clusters.
//
// A counter is the stored state of one limit for one key, and a meter is the model of one counter. Rules are a limit's
// parameters (limits.Params). A hold is a reservation, a lease or a concurrency slot: tokens that are deducted
// but may still be returned.
package limits

import (
	"fmt"
	"slices"
	"strings"
	"time"

	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// Type returns the model and the workloads of rate limits.
func Type() models.Type {
	return models.Type{Name: limitsName, ID: limits.TypeID, Model: newModel, Sim: newSimLoad, Chaos: newChaosLoad}
}

// model is the reference model of rate limits. It computes every response from the recent usage in its meters, and
// finds reset and retry times by binary search instead of by formula.
type model struct {
	meters          map[limits.Key]*meter
	limitsByRequest map[string][]limits.Limit  // limits seen in take commands, by requestKey
	admissions      map[limits.Key]*admissions // tokens granted under each counter's current rules
	leases          map[uint64]*grantedLease   // by lease id
	routingSlots    map[limits.Key]uint16      // by counter; shared with the models that a split creates
	violations      []string                   // over-admissions that closeAdmissions has found
	belowRulesLevel bool                       // the last command was written below fsm.RulesLevel
}

func newModel() models.Model {
	return &model{
		meters: make(map[limits.Key]*meter), limitsByRequest: make(map[string][]limits.Limit), admissions: make(map[limits.Key]*admissions), leases: make(map[uint64]*grantedLease),
		routingSlots: make(map[limits.Key]uint16),
	}
}

// command is the working state of one command. requested, counters and insufficient are parallel slices: a limit, its
// meter, and whether the meter has too few tokens.
type command struct {
	*model
	moment       *models.ExecContext
	requested    []limits.Limit
	counters     []*meter
	insufficient []bool
}

// newCommand looks up the meters of the requested limits. It creates missing meters but does not store them.
func (l *model) newCommand(m *models.ExecContext, requested []limits.Limit) *command {
	cmd := &command{model: l, moment: m, requested: requested, insufficient: make([]bool, len(requested))}
	l.belowRulesLevel = m.OldRules
	for i := range requested {
		mtr := l.meters[requested[i].Key]
		if mtr == nil {
			mtr = &meter{}
			l.routingSlots[requested[i].Key] = requested[i].Home.Slot
		}

		if mtr.debt > 0 && cmd.moment.Now >= mtr.expiresAt && len(mtr.holds) == 0 { // the debt has since been paid off under the meter's previous rules
			mtr = mtr.clone()
			mtr.restart(mtr.rules.Algorithm)
		}

		mtr.belowRulesLevel = m.OldRules
		mtr.belowDebtLevel = m.Level < limits.DebtLevel
		cmd.counters = append(cmd.counters, mtr)
	}

	return cmd
}

// advanceAndCheck advances the meters to now. It reports whether every limit that is not in shadow mode has n free tokens.
func (cmd *command) advanceAndCheck(n int64) bool {
	ok := true
	for i, mtr := range cmd.counters {
		mtr.advance(cmd.requested[i].Params, cmd.moment.Now)
		cmd.insufficient[i] = mtr.free(cmd.moment.Now) < n
		ok = ok && (!cmd.insufficient[i] || cmd.requested[i].Shadow)
	}
	return ok
}

// store saves the meters that existed before, and new meters from which tokens were taken.
func (cmd *command) store(taken bool) {
	for i, mtr := range cmd.counters {
		if mtr.stored || (taken && !cmd.insufficient[i]) {
			mtr.expiresAt = mtr.expiryTime(cmd.moment.Now)
			mtr.hasSavedRules = len(mtr.holds) > 0 || (mtr.debt > 0 && !mtr.belowDebtLevel)
			cmd.put(cmd.moment, cmd.requested[i].Key, mtr)
		}
	}
}

// Bounds that mirror those of the state machine.
const (
	minLifetimeMillis = 300_000   // minimum time until a stored meter is checked for expiry
	maxTime           = 1<<48 - 1 // latest expiry time, in Unix milliseconds
	maxHolds          = 10_000    // per meter
)

// put stores a meter, and schedules its expiry if it is new.
func (l *model) put(m *models.ExecContext, key limits.Key, mtr *meter) {
	l.meters[key] = mtr
	if !mtr.stored {
		mtr.stored = true
		m.ScheduleSweep(string(key[:]), min(max(mtr.expiresAt, m.Now+minLifetimeMillis), maxTime))
	}
}

// Sweep implements models.Sweeper.
func (l *model) Sweep(m *models.ExecContext, key string) {
	k := limits.Key([]byte(key))
	switch mtr := l.meters[k]; {
	case mtr == nil:
	case mtr.expiresAt > m.Now:
		m.ScheduleSweep(key, min(max(mtr.expiresAt, m.Now+minLifetimeMillis), maxTime))
	default:
		delete(l.meters, k)
	}
}

// results returns the state of each limit, with retry times for a request of n tokens.
func (cmd *command) results(n int64) []limits.LimitResult {
	list := make([]limits.LimitResult, len(cmd.requested))
	for i, mtr := range cmd.counters {
		r := limits.LimitResult{
			Policy: cmd.requested[i].Policy, Shadow: cmd.requested[i].Shadow, Denied: cmd.insufficient[i],
			Remaining: clampTokens(mtr.free(cmd.moment.Now)), Used: clampTokens(mtr.capacity() - mtr.free(cmd.moment.Now)),
			ResetIn: int64(mtr.fullQuotaAt(cmd.moment.Now) - cmd.moment.Now),
		}

		if r.Denied {
			r.RetryIn = -1
			if n <= mtr.capacity() {
				at := earliest(cmd.moment.Now, func(t fsm.Time) bool { return mtr.free(t)+mtr.returnableBy(t) >= n })
				r.RetryIn = max(int64(at-cmd.moment.Now), 1)
			}
		}
		list[i] = r
	}

	return list
}

func clampTokens(n int64) uint32 { return uint32(min(max(n, 0), 1<<32-1)) }

// earliest returns the first time from now on at which ok is true. It searches by doubling and then bisecting, so
// ok must be monotonic over the searched range.
func earliest(now fsm.Time, ok func(fsm.Time) bool) fsm.Time {
	if ok(now) {
		return now
	}

	step := fsm.Time(1)
	for step < 1<<60 && !ok(now+step) {
		step *= 2
	}

	low, high := now+step/2, now+step // ok is false at low
	for high-low > 1 {
		if middle := low + (high-low)/2; ok(middle) {
			high = middle
		} else {
			low = middle
		}
	}
	return high
}

// Apply implements models.Model.
func (l *model) Apply(m *models.ExecContext, call fsm.Call) (fsm.Result, error) {
	var body interface{ Append([]byte) []byte }
	var code fsm.Code
	var err error

	switch call.Op {
	case limits.OpTake:
		var req limits.TakeRequest
		if err = req.Decode(call.Body); err == nil {
			body = l.take(m, &req)
		}
	case limits.OpReserve:
		var req limits.ReserveRequest
		if err = req.Decode(call.Body); err == nil {
			body, code = l.reserve(m, &req)
		}
	case limits.OpSettle:
		var req limits.SettleRequest
		if err = req.Decode(call.Body); err == nil {
			body, code = l.settle(m, &req)
		}
	case limits.OpLease:
		var req limits.LeaseRequest
		if err = req.Decode(call.Body); err == nil {
			body, code = l.lease(m, &req)
		}
	case limits.OpRecord:
		var req limits.RecordRequest
		if err = req.Decode(call.Body); err == nil {
			body = l.record(m, &req)
		}
	case limits.OpReset:
		var req limits.ResetRequest
		if err = req.Decode(call.Body); err == nil {
			body = l.reset(m, &req)
		}
	default:
		err = fmt.Errorf("limits have no command %d", call.Op)
	}

	if err != nil {
		return fsm.Result{}, fmt.Errorf("unreadable command in the log: %w", err)
	}
	if code != fsm.OK {
		return fsm.Result{Code: code}, nil
	}
	return fsm.Result{Body: body.Append(nil)}, nil
}

func (l *model) take(m *models.ExecContext, req *limits.TakeRequest) *limits.TakeResult {
	cmd := l.newCommand(m, req.Limits)
	n := int64(req.Weight)
	t := &limits.TakeResult{Allowed: cmd.advanceAndCheck(n)}
	for i, mtr := range cmd.counters {
		if !t.Allowed || cmd.insufficient[i] {
			continue
		}

		mtr.use(m.Now, n)
		if mtr.rules.Algorithm == limits.Concurrency && n > 0 {
			t.Hold = m.ID()
			mtr.addHold(hold{slotHold, t.Hold, n, m.Now, m.Now + fsm.Time(mtr.rules.Window)})
		}
		l.admissionsFor(&cmd.requested[i]).add(m.ID(), n, m.Now, m.Now)
	}

	t.Limits = cmd.results(n)
	cmd.store(t.Allowed)
	return t
}

// tooManyHolds reports whether a new hold of n tokens would exceed maxHolds in any meter. A request for concurrency slots
// is exempt, because the limit denies it instead.
func (cmd *command) tooManyHolds(n int64) bool {
	for i, mtr := range cmd.counters {
		active := 0
		for _, h := range mtr.holds {
			if h.until > cmd.moment.Now {
				active++
			}
		}

		if active >= maxHolds && (n == 0 || cmd.requested[i].Algorithm != limits.Concurrency) {
			return true
		}
	}
	return false
}

func (l *model) reserve(m *models.ExecContext, req *limits.ReserveRequest) (*limits.TakeResult, fsm.Code) {
	cmd := l.newCommand(m, req.Limits)
	n := int64(req.Weight)

	id := req.ID
	if id == 0 {
		id = m.ID()
	}

	// Reserving is idempotent: if the reservation exists, take nothing more.
	for i, mtr := range cmd.counters {
		if at := mtr.findHold(id, false); at >= 0 && mtr.holds[at].kind != overdueHold && mtr.holds[at].until > m.Now && mtr.keepsReservations(req.Limits[i].Algorithm) {
			cmd.advanceAndCheck(0)
			cmd.store(false)
			return &limits.TakeResult{Allowed: true, Hold: id, Limits: cmd.results(0)}, fsm.OK
		}
	}

	if cmd.tooManyHolds(n) {
		return nil, fsm.Exhausted
	}

	t := &limits.TakeResult{Allowed: cmd.advanceAndCheck(n)}
	for i, mtr := range cmd.counters {
		if !t.Allowed || cmd.insufficient[i] {
			continue
		}

		mtr.use(m.Now, n)
		h := hold{reservationHold, id, n, m.Now, m.Now + fsm.Time(req.TTL)}
		if mtr.rules.Algorithm == limits.Concurrency {
			h.kind = slotHold
			h.until = m.Now + fsm.Time(mtr.rules.Window)
		}

		if at := mtr.findHold(id, false); at >= 0 {
			mtr.removeHold(at) // replace the expired reservation with the same id
		}

		mtr.addHold(h)
		l.admissionsFor(&cmd.requested[i]).reserve(id, n, m.Now)
	}

	if t.Allowed {
		t.Hold = id
	}

	t.Limits = cmd.results(n)
	cmd.store(t.Allowed)
	return t, fsm.OK
}

func (l *model) settle(m *models.ExecContext, req *limits.SettleRequest) (*limits.SettleResult, fsm.Code) {
	held := func(key limits.Key) bool {
		mtr := l.meters[key]
		if mtr == nil {
			return false
		}
		at := mtr.findHold(req.ID, false)
		return at >= 0 && mtr.holds[at].canSettle(req.Mode, m.Now)
	}
	if !slices.ContainsFunc(req.Keys, held) {
		return nil, fsm.NotFound
	}

	s := &limits.SettleResult{}
	for _, key := range req.Keys {
		mtr := l.meters[key]
		if mtr == nil || mtr.rules.Algorithm == 0 {
			continue
		}

		if mtr.belowRulesLevel || !mtr.hasSavedRules { // the state machine cannot advance the counter, because it stored no rules for it
			mtr.expireNonLeaseHolds(m.Now)
		} else {
			mtr.advance(mtr.rules, m.Now)
		}

		at := mtr.findHold(req.ID, false)
		if at < 0 || !mtr.holds[at].canSettle(req.Mode, m.Now) {
			continue
		}

		h := mtr.holds[at]
		if req.Mode == limits.Confirm {
			if h.kind == reservationHold {
				mtr.removeHold(at)
				l.admissions[key].settle(req.ID, h.n, m.Now)
			}
			continue
		}

		mtr.removeHold(at)
		actual := int64(req.Actual)
		if h.kind == slotHold {
			actual = 0
		}

		switch extra := actual - h.n; {
		case extra < 0:
			mtr.refund(h.at, -extra)
			s.Refunded = max(s.Refunded, uint32(-extra))
		case extra > 0 && mtr.belowRulesLevel:
			mtr.use(h.at, extra)
			mtr.expiresAt = mtr.expiryAfterUse(mtr.expiresAt, extra)
			s.Charged = max(s.Charged, uint32(extra))
		case extra > 0:
			mtr.charge(m.Now, extra)
			mtr.expiresAt = max(mtr.expiresAt, mtr.expiryTime(m.Now))
			s.Charged = max(s.Charged, uint32(extra))
		}

		if h.kind != overdueHold { // charging an expired reservation admits no new tokens
			l.admissions[key].settle(req.ID, min(actual, h.n), m.Now)
		}
	}

	return s, fsm.OK
}

func (l *model) lease(m *models.ExecContext, req *limits.LeaseRequest) (*limits.LeaseResult, fsm.Code) {
	cmd := l.newCommand(m, req.Limits)
	if cmd.tooManyHolds(1) {
		return nil, fsm.Exhausted
	}

	cmd.advanceAndCheck(0)
	for i, mtr := range cmd.counters {
		for _, r := range req.Returns {
			if at := mtr.findHold(r.ID, true); at >= 0 {
				h := mtr.holds[at]
				mtr.removeHold(at)
				mtr.refund(h.at, min(int64(r.Unused), h.n))
				l.admissionsFor(&cmd.requested[i]).returnUnused(r.ID, int64(r.Unused), m.Now)
				l.leases[r.ID].returnUnused(cmd.requested[i].Key, min(int64(r.Unused), h.n))
			}
		}
		mtr.fill(mtr.rules, m.Now, mtr.outstanding())
	}

	result := &limits.LeaseResult{Leasable: true}
	end := m.Now + fsm.Time(req.TTL)
	for _, mtr := range cmd.counters {
		if mtr.rules.Algorithm == limits.Concurrency {
			result.Leasable = false
			break
		}
		end, _ = mtr.leaseBounds(m.Now, end)
	}

	// Grant at most half of the free tokens, rounded up, so that other holders can lease some too.
	granted := int64(req.Want)
	if result.Leasable && end > m.Now {
		for i, mtr := range cmd.counters {
			free := mtr.free(m.Now)
			if cmd.insufficient[i] = free < 1; !cmd.requested[i].Shadow {
				granted = min(granted, (free+1)/2)
			}
		}
		result.Granted = clampTokens(granted)
	}

	if result.Granted > 0 {
		result.ID = m.ID()
		result.TTL = int64(end - m.Now)
		newLease := newGrantedLease(m, end-m.Now)
		l.leases[result.ID] = newLease

		for i, mtr := range cmd.counters {
			if cmd.insufficient[i] = mtr.free(m.Now) < granted; cmd.insufficient[i] {
				continue
			}

			_, at := mtr.leaseBounds(m.Now, end)
			mtr.use(at, granted)
			mtr.addHold(hold{leaseHold, result.ID, granted, at, end})
			l.admissionsFor(&cmd.requested[i]).add(result.ID, granted, m.Now, end-1)
			newLease.left[cmd.requested[i].Key] = granted
		}
	}

	result.State = limits.TakeResult{Allowed: result.Granted > 0, Limits: cmd.results(1)}
	cmd.store(result.Granted > 0)
	return result, fsm.OK
}

func (l *model) record(m *models.ExecContext, req *limits.RecordRequest) *limits.TakeResult {
	cmd := l.newCommand(m, req.Limits)
	cmd.advanceAndCheck(0)

	for i, mtr := range cmd.counters {
		if req.Tokens > 0 {
			mtr.charge(m.Now, req.Tokens)
			continue
		}

		mtr.credit(-req.Tokens)
		if a := l.admissions[cmd.requested[i].Key]; a != nil && req.Tokens < 0 && mtr.rules.Algorithm != limits.Concurrency { // credited tokens can be admitted again
			l.closeAdmissions(cmd.requested[i].Key, a)
		}
	}

	t := &limits.TakeResult{Allowed: cmd.advanceAndCheck(0)}
	t.Limits = cmd.results(0)
	clear(cmd.insufficient)
	cmd.store(req.Tokens > 0)
	return t
}

func (l *model) reset(m *models.ExecContext, req *limits.ResetRequest) *limits.ResetResult {
	r := &limits.ResetResult{}
	for _, key := range req.Keys {
		mtr := l.meters[key]
		if mtr == nil {
			continue
		}

		r.Reset++
		mtr.restart(0)
		if len(mtr.holds) == 0 {
			mtr.expiresAt = m.Now
		}

		if a := l.admissions[key]; a != nil {
			l.closeAdmissions(key, a)
		}
	}

	return r
}

// Observe implements models.Observer: it learns from take commands which limits apply to a request, so that Query can
// evaluate later reads for the same request.
func (l *model) Observe(op *history.Op, done []models.Execution) {
	if len(done) != 1 || done[0].Call.Op != limits.OpTake {
		return
	}

	var req limits.TakeRequest
	if req.Decode(done[0].Call.Body) == nil {
		l.limitsByRequest[requestKey(op.Input.(Op).Request)] = req.Limits
	}
}

// requestKey joins the fields of a request that select its limits.
func requestKey(r sdklimits.Request) string {
	return strings.Join(append([]string{r.Client, r.APIKey, r.Resource, r.IP, r.Region}, r.Policies...), "\x00")
}

// Query implements models.Model.
func (l *model) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	in := op.Input.(Op)
	requested := l.limitsByRequest[requestKey(in.Request)]
	if len(requested) == 0 || !sameLimits(limitStatesOf(op.Output), requested) {
		return fsm.Result{}, false
	}

	n := int64(max(in.Request.Weight, 1))
	if in.Kind == KindStatus {
		n = 0
	}
	if l.belowRulesLevel && slices.ContainsFunc(requested, func(each limits.Limit) bool { return each.Algorithm == limits.SlidingWindow }) {
		return fsm.Result{}, false // how a query rounds depends on the version of the node
	}

	// A query has no log entry, and so behaves as at the newest level.
	cmd := l.newCommand(&models.ExecContext{Now: now, OldRules: l.belowRulesLevel, Level: fsm.Level}, requested)
	for i, each := range cmd.counters {
		cmd.counters[i] = each.clone()
	}

	t := limits.TakeResult{Allowed: cmd.advanceAndCheck(n), Limits: cmd.results(n)}
	return fsm.Result{Body: t.Append(nil)}, true
}

// sameLimits reports whether the limits in a response are still those that the model has learned.
func sameLimits(rows []sdklimits.State, all []limits.Limit) bool {
	return slices.EqualFunc(rows, all, func(r sdklimits.State, l limits.Limit) bool {
		return r.PolicyID == catalog.PolicyID(l.Policy) && r.Limit == l.Rate && r.Window == time.Duration(l.Window)*time.Millisecond
	})
}

// Rows implements models.Model.
func (l *model) Rows() (n int) {
	for _, mtr := range l.meters {
		if mtr.stored {
			n++
		}
	}
	return n
}

// BrokenInvariants implements models.InvariantChecker: no limit admits more than its rules allow.
func (l *model) BrokenInvariants() []string {
	all := slices.Clone(l.violations)
	for key, a := range l.admissions {
		if err := a.check(); err != nil {
			all = append(all, fmt.Sprintf("counter %x: %v", key, err))
		}
	}

	slices.Sort(all)
	return all
}

// admissionsFor returns the admissions of a limit. If the limit's rules have changed, it closes the old admissions and
// starts new ones.
func (l *model) admissionsFor(limit *limits.Limit) *admissions {
	a := l.admissions[limit.Key]
	if a != nil && a.rules != limit.Params {
		l.closeAdmissions(limit.Key, a)
		a = nil
	}

	if a == nil {
		a = newAdmissions(limit.Params)
		l.admissions[limit.Key] = a
	}
	return a
}

// closeAdmissions checks and discards a counter's admissions. It is called on a reset, a credit or a rule change,
// because the rate guarantee does not apply across those events.
func (l *model) closeAdmissions(key limits.Key, a *admissions) {
	if err := a.check(); err != nil {
		l.violations = append(l.violations, fmt.Sprintf("counter %x: %v", key, err))
	}
	delete(l.admissions, key)
}
