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

// Type describes rate limits.
func Type() models.Type {
	return models.Type{Name: limitsName, ID: limits.TypeID, Model: newModel, Sim: newSimLoad, Chaos: newChaosLoad}
}

// model is the reference model of rate limits. Each meter keeps what happened recently, and every response is computed
// from that. Times in responses are found by searching for the first moment at which a condition is true.
type model struct {
	meters   map[limits.Key]*meter
	learned  map[string][]limits.Limit // limits that apply to a request, by subject
	admits   map[limits.Key]*admissions
	loans    map[uint64]*loaned
	homes    map[limits.Key]uint16 // the slot of each counter; shared with the other halves of splits
	broken   []string
	oldRules bool // of the last command
}

func newModel() models.Model {
	return &model{
		meters: make(map[limits.Key]*meter), learned: make(map[string][]limits.Limit), admits: make(map[limits.Key]*admissions), loans: make(map[uint64]*loaned),
		homes: make(map[limits.Key]uint16),
	}
}

// deal is the limits of one command, with their meters. short marks those that have too few tokens.
type deal struct {
	*model
	m     *models.Moment
	asked []limits.Limit
	on    []*meter
	short []bool
}

func (l *model) deal(m *models.Moment, asked []limits.Limit) *deal {
	d := &deal{model: l, m: m, asked: asked, short: make([]bool, len(asked))}
	l.oldRules = m.OldRules
	for i := range asked {
		one := l.meters[asked[i].Key]
		if one == nil {
			one = &meter{}
			l.homes[asked[i].Key] = asked[i].Home.Slot
		}

		if one.owed > 0 && d.m.Now >= one.gone && len(one.holds) == 0 { // the debt was paid under the earlier rules
			one = one.clone()
			one.restart(one.rules.Algorithm)
		}

		one.oldRules = m.OldRules
		d.on = append(d.on, one)
	}

	return d
}

// enough advances the meters to now. It reports whether all limits have n tokens, except those in shadow mode.
func (d *deal) enough(n int64) bool {
	ok := true
	for i, one := range d.on {
		one.bring(d.asked[i].Params, d.m.Now)
		d.short[i] = one.free(d.m.Now) < n
		ok = ok && (!d.short[i] || d.asked[i].Shadow)
	}
	return ok
}

// keep stores the meters that existed before, and new ones from which tokens were taken.
func (d *deal) keep(taken bool) {
	for i, one := range d.on {
		if one.stored || (taken && !d.short[i]) {
			one.gone = one.whole(d.m.Now)
			one.hadHolds = len(one.holds) > 0
			d.put(d.m, d.asked[i].Key, one)
		}
	}
}

// Times in milliseconds. A stored meter is checked for expiry after minLife at the earliest. lastTime is the last
// possible time.
const (
	minLife   = 300_000
	lastTime  = 1<<48 - 1
	mostHolds = 10_000
)

func (l *model) put(m *models.Moment, key limits.Key, one *meter) {
	l.meters[key] = one
	if !one.stored {
		one.stored = true
		m.Expire(string(key[:]), min(max(one.gone, m.Now+minLife), lastTime))
	}
}

// Sweep implements models.Sweeper.
func (l *model) Sweep(m *models.Moment, key string) {
	k := limits.Key([]byte(key))
	switch one := l.meters[k]; {
	case one == nil:
	case one.gone > m.Now:
		m.Expire(key, min(max(one.gone, m.Now+minLife), lastTime))
	default:
		delete(l.meters, k)
	}
}

func (d *deal) results(n int64) []limits.LimitResult {
	list := make([]limits.LimitResult, len(d.asked))
	for i, one := range d.on {
		r := limits.LimitResult{
			Policy: d.asked[i].Policy, Shadow: d.asked[i].Shadow, Denied: d.short[i],
			Remaining: tokens(one.free(d.m.Now)), Used: tokens(one.capacity() - one.free(d.m.Now)),
			ResetIn: int64(one.untouched(d.m.Now) - d.m.Now),
		}

		if r.Denied {
			r.RetryIn = -1
			if n <= one.capacity() {
				at := earliest(d.m.Now, func(t fsm.Time) bool { return one.free(t)+one.backBy(t) >= n })
				r.RetryIn = max(int64(at-d.m.Now), 1)
			}
		}
		list[i] = r
	}

	return list
}

func tokens(n int64) uint32 { return uint32(min(max(n, 0), 1<<32-1)) }

// earliest returns the first moment at which ok becomes true. ok must then stay true for a while.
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
func (l *model) Apply(m *models.Moment, call fsm.Call) (fsm.Result, error) {
	var body interface{ Append([]byte) []byte }
	var code fsm.Code
	var err error

	switch call.Op {
	case limits.OpTake:
		var q limits.TakeRequest
		if err = q.Decode(call.Body); err == nil {
			body = l.take(m, &q)
		}
	case limits.OpReserve:
		var q limits.ReserveRequest
		if err = q.Decode(call.Body); err == nil {
			body, code = l.reserve(m, &q)
		}
	case limits.OpSettle:
		var q limits.SettleRequest
		if err = q.Decode(call.Body); err == nil {
			body, code = l.settle(m, &q)
		}
	case limits.OpLease:
		var q limits.LeaseRequest
		if err = q.Decode(call.Body); err == nil {
			body, code = l.lease(m, &q)
		}
	case limits.OpRecord:
		var q limits.RecordRequest
		if err = q.Decode(call.Body); err == nil {
			body = l.record(m, &q)
		}
	case limits.OpReset:
		var q limits.ResetRequest
		if err = q.Decode(call.Body); err == nil {
			body = l.reset(m, &q)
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

func (l *model) take(m *models.Moment, q *limits.TakeRequest) *limits.TakeResult {
	d := l.deal(m, q.Limits)
	n := int64(q.Weight)
	t := &limits.TakeResult{Allowed: d.enough(n)}
	for i, one := range d.on {
		if !t.Allowed || d.short[i] {
			continue
		}

		one.use(m.Now, n)
		if one.rules.Algorithm == limits.Concurrency && n > 0 {
			t.Hold = m.ID()
			one.hold(hold{slot, t.Hold, n, m.Now, m.Now + fsm.Time(one.rules.Window)})
		}
		l.admit(&d.asked[i]).add(m.ID(), n, m.Now, m.Now)
	}

	t.Limits = d.results(n)
	d.keep(t.Allowed)
	return t
}

// crowded reports whether a meter has too many holds for one more of n tokens. Slots are denied instead.
func (d *deal) crowded(n int64) bool {
	for i, one := range d.on {
		living := 0
		for _, h := range one.holds {
			if h.until > d.m.Now {
				living++
			}
		}

		if living >= mostHolds && (n == 0 || d.asked[i].Algorithm != limits.Concurrency) {
			return true
		}
	}
	return false
}

func (l *model) reserve(m *models.Moment, q *limits.ReserveRequest) (*limits.TakeResult, fsm.Code) {
	d := l.deal(m, q.Limits)
	n := int64(q.Weight)

	id := q.ID
	if id == 0 {
		id = m.ID()
	}

	for i, one := range d.on {
		if at := one.find(id, false); at >= 0 && one.holds[at].kind != overdue && one.holds[at].until > m.Now && one.keepsReservations(q.Limits[i].Algorithm) {
			d.enough(0)
			d.keep(false)
			return &limits.TakeResult{Allowed: true, Hold: id, Limits: d.results(0)}, fsm.OK
		}
	}

	if d.crowded(n) {
		return nil, fsm.Exhausted
	}

	t := &limits.TakeResult{Allowed: d.enough(n)}
	for i, one := range d.on {
		if !t.Allowed || d.short[i] {
			continue
		}

		one.use(m.Now, n)
		h := hold{reservation, id, n, m.Now, m.Now + fsm.Time(q.TTL)}
		if one.rules.Algorithm == limits.Concurrency {
			h.kind = slot
			h.until = m.Now + fsm.Time(one.rules.Window)
		}

		if at := one.find(id, false); at >= 0 {
			one.drop(at) // it is overdue
		}

		one.hold(h)
		l.admit(&d.asked[i]).reserve(id, n, m.Now)
	}

	if t.Allowed {
		t.Hold = id
	}

	t.Limits = d.results(n)
	d.keep(t.Allowed)
	return t, fsm.OK
}

func (l *model) settle(m *models.Moment, q *limits.SettleRequest) (*limits.SettleResult, fsm.Code) {
	held := func(key limits.Key) bool {
		one := l.meters[key]
		if one == nil {
			return false
		}
		at := one.find(q.ID, false)
		return at >= 0 && one.holds[at].endsBy(q.Mode, m.Now)
	}
	if !slices.ContainsFunc(q.Keys, held) {
		return nil, fsm.NotFound
	}

	s := &limits.SettleResult{}
	for _, key := range q.Keys {
		one := l.meters[key]
		if one == nil || one.rules.Algorithm == 0 {
			continue
		}

		if one.oldRules || !one.hadHolds { // the counter has not kept its rules
			one.endReservations(m.Now)
		} else {
			one.bring(one.rules, m.Now)
		}

		at := one.find(q.ID, false)
		if at < 0 || !one.holds[at].endsBy(q.Mode, m.Now) {
			continue
		}

		h := one.holds[at]
		if q.Mode == limits.Confirm {
			if h.kind == reservation {
				one.drop(at)
				l.admits[key].settle(q.ID, h.n, m.Now)
			}
			continue
		}

		one.drop(at)
		actual := int64(q.Actual)
		if h.kind == slot {
			actual = 0
		}

		switch more := actual - h.n; {
		case more < 0:
			one.back(h.at, -more)
			s.Refunded = max(s.Refunded, uint32(-more))
		case more > 0 && one.oldRules:
			one.use(h.at, more)
			one.gone = one.later(one.gone, more)
			s.Charged = max(s.Charged, uint32(more))
		case more > 0:
			one.charge(m.Now, more)
			one.gone = max(one.gone, one.whole(m.Now))
			s.Charged = max(s.Charged, uint32(more))
		}

		if h.kind != overdue { // a late charge is not an admission
			l.admits[key].settle(q.ID, min(actual, h.n), m.Now)
		}
	}

	return s, fsm.OK
}

func (l *model) lease(m *models.Moment, q *limits.LeaseRequest) (*limits.LeaseResult, fsm.Code) {
	d := l.deal(m, q.Limits)
	if d.crowded(1) {
		return nil, fsm.Exhausted
	}

	d.enough(0)
	for i, one := range d.on {
		for _, r := range q.Returns {
			if at := one.find(r.ID, true); at >= 0 {
				h := one.holds[at]
				one.drop(at)
				one.back(h.at, min(int64(r.Unused), h.n))
				l.admit(&d.asked[i]).giveBack(r.ID, int64(r.Unused), m.Now)
				l.loans[r.ID].back(d.asked[i].Key, min(int64(r.Unused), h.n))
			}
		}
		one.fill(one.rules, m.Now, one.out())
	}

	g := &limits.LeaseResult{Leasable: true}
	end := m.Now + fsm.Time(q.TTL)
	for _, one := range d.on {
		if one.rules.Algorithm == limits.Concurrency {
			g.Leasable = false
			break
		}
		end, _ = one.lend(m.Now, end)
	}

	granted := int64(q.Want)
	if g.Leasable && end > m.Now {
		for i, one := range d.on {
			free := one.free(m.Now)
			if d.short[i] = free < 1; !d.asked[i].Shadow {
				granted = min(granted, (free+1)/2)
			}
		}
		g.Granted = tokens(granted)
	}

	if g.Granted > 0 {
		g.ID = m.ID()
		g.TTL = int64(end - m.Now)
		lent := newLoaned(m, end-m.Now)
		l.loans[g.ID] = lent

		for i, one := range d.on {
			if d.short[i] = one.free(m.Now) < granted; d.short[i] {
				continue
			}

			_, at := one.lend(m.Now, end)
			one.use(at, granted)
			one.hold(hold{loan, g.ID, granted, at, end})
			l.admit(&d.asked[i]).add(g.ID, granted, m.Now, end-1)
			lent.left[d.asked[i].Key] = granted
		}
	}

	g.State = limits.TakeResult{Allowed: g.Granted > 0, Limits: d.results(1)}
	d.keep(g.Granted > 0)
	return g, fsm.OK
}

func (l *model) record(m *models.Moment, q *limits.RecordRequest) *limits.TakeResult {
	d := l.deal(m, q.Limits)
	d.enough(0)

	for i, one := range d.on {
		if q.Tokens > 0 {
			one.charge(m.Now, q.Tokens)
			continue
		}

		one.credit(-q.Tokens)
		if a := l.admits[d.asked[i].Key]; a != nil && q.Tokens < 0 && one.rules.Algorithm != limits.Concurrency { // credited tokens can be admitted again
			l.close(d.asked[i].Key, a)
		}
	}

	t := &limits.TakeResult{Allowed: d.enough(0)}
	t.Limits = d.results(0)
	clear(d.short)
	d.keep(q.Tokens > 0)
	return t
}

func (l *model) reset(m *models.Moment, q *limits.ResetRequest) *limits.ResetResult {
	r := &limits.ResetResult{}
	for _, key := range q.Keys {
		one := l.meters[key]
		if one == nil {
			continue
		}

		r.Reset++
		one.restart(0)
		if len(one.holds) == 0 {
			one.gone = m.Now
		}

		if a := l.admits[key]; a != nil {
			l.close(key, a)
		}
	}

	return r
}

// Observe implements models.Observer: a command contains the limits that apply to a request.
func (l *model) Observe(op *history.Op, done []models.Execution) {
	if len(done) != 1 || done[0].Call.Op != limits.OpTake {
		return
	}

	var q limits.TakeRequest
	if q.Decode(done[0].Call.Body) == nil {
		l.learned[subject(op.Input.(Op).Request)] = q.Limits
	}
}

func subject(r sdklimits.Request) string {
	return strings.Join(append([]string{r.Client, r.APIKey, r.Resource, r.IP, r.Region}, r.Policies...), "\x00")
}

// Query implements models.Model.
func (l *model) Query(now fsm.Time, op *history.Op) (fsm.Result, bool) {
	in := op.Input.(Op)
	asked := l.learned[subject(in.Request)]
	if len(asked) == 0 || !sameLimits(rowsOf(op.Output), asked) {
		return fsm.Result{}, false
	}

	n := int64(max(in.Request.Weight, 1))
	if in.Kind == KindStatus {
		n = 0
	}
	if l.oldRules && slices.ContainsFunc(asked, func(one limits.Limit) bool { return one.Algorithm == limits.SlidingWindow }) {
		return fsm.Result{}, false // how a query rounds depends on the version of the node
	}

	d := l.deal(&models.Moment{Now: now, OldRules: l.oldRules}, asked)
	for i, one := range d.on {
		d.on[i] = one.clone()
	}

	t := limits.TakeResult{Allowed: d.enough(n), Limits: d.results(n)}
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
	for _, one := range l.meters {
		if one.stored {
			n++
		}
	}
	return n
}

// BrokenInvariants implements models.InvariantChecker: no limit admits more than its rules allow.
func (l *model) BrokenInvariants() []string {
	all := slices.Clone(l.broken)
	for key, a := range l.admits {
		if err := a.check(); err != nil {
			all = append(all, fmt.Sprintf("counter %x: %v", key, err))
		}
	}

	slices.Sort(all)
	return all
}

// admit returns the admissions of a limit. When the rules change, it begins new ones.
func (l *model) admit(limit *limits.Limit) *admissions {
	a := l.admits[limit.Key]
	if a != nil && a.rules != limit.Params {
		l.close(limit.Key, a)
		a = nil
	}

	if a == nil {
		a = newAdmissions(limit.Params)
		l.admits[limit.Key] = a
	}
	return a
}

// close checks admissions that later ones do not depend on, and removes them.
func (l *model) close(key limits.Key, a *admissions) {
	if err := a.check(); err != nil {
		l.broken = append(l.broken, fmt.Sprintf("counter %x: %v", key, err))
	}
	delete(l.admits, key)
}
