package limits

import (
	"cmp"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// plan is a check with the limits that apply and their shards.
type plan struct {
	node serve.Node
	// request has the normalized values by which limits count.
	request policy.Request
	weight  uint32
	matches []policy.Match
	weights []uint32 // weights of the matches, or nil if all are the same
	// parts has a part for each group, that of the subject first. A plan with one part is decided in one step.
	parts []part
	// ofTenant is set if the caller has only some names.
	ofTenant bool

	// Memory for a check with one limit, the usual case.
	room struct {
		matches [1]policy.Match
		parts   [1]part
		limits  [1]limits.Limit
		at      [1]int
		results [1]limits.LimitResult
	}
}

// planCheckIn plans a request that takes tokens. It refuses a weight of 0, because this is usually a mistake and would
// always be allowed.
func (l *service) planCheckIn(p *plan, q *pb.CheckRequest) error {
	if q != nil && q.Weight != nil && *q.Weight == 0 {
		return serve.Invalidf("weight must be 1 to %d; use peek to take no tokens", limits.MaxRate)
	}
	return l.planDecisionIn(p, q)
}

// planDecisionIn is like planIn, for a request that blocks deny.
func (l *service) planDecisionIn(p *plan, q *pb.CheckRequest) (err error) {
	if err := l.planIn(p, q); err != nil {
		return err
	}
	p.matches, err = l.resolver.AppendBlocks(p.matches, p.request, l.now)
	p.block()
	return err
}

// block removes all parts if a policy blocks the client, because the check then takes no tokens. unasked returns the
// decision.
func (p *plan) block() {
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			p.parts = nil
		}
	}
}

// blocks reports whether a limit denies every request of the client. Shadow limits never deny.
func blocks(m *policy.Match) bool { return m.Blocked && !m.Limit.Shadow }

// unasked returns the decision for a plan without parts, which needs no shard: denied if a policy blocks the client, and
// allowed if no limit applies.
func (p *plan) unasked() decision {
	d := decision{allowed: true}
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			d.allowed = false
			d.results = append(d.results, limits.LimitResult{Policy: p.matches[i].Limit.Policy})
		}
	}
	return d
}

// planIn validates a request and finds its limits. If no limit applies, the plan has no parts.
func (l *service) planIn(p *plan, q *pb.CheckRequest) error {
	if q == nil {
		return serve.Invalidf("the check is missing")
	}

	p.weight = 1
	if q.Weight != nil {
		p.weight = q.GetWeight()
	}

	ip, err := address(q.Ip)
	if err != nil {
		return err
	}

	p.request = policy.Request{
		Client: subject.Client(q.ClientId), APIKey: subject.Fit(q.ApiKey), IP: ip, Region: subject.Fit(q.Region),
		Resource: subject.Fit(q.Resource), Policies: q.Policies,
	}

	if q.ClientId == "" && q.ApiKey == "" && q.Resource == "" && q.Ip == "" && q.Region == "" {
		return serve.Invalidf("give at least one of client_id, api_key, ip, region and resource")
	}
	if p.weight > limits.MaxRate {
		return serve.Invalidf("weight must be at most %d", limits.MaxRate)
	}
	if p.matches, err = l.resolver.Resolve(p.room.matches[:0], &p.request, l.now); err != nil {
		return err
	}
	if len(p.matches) == 0 {
		return nil
	}

	if len(p.matches) > limits.MaxLimits {
		p.matches = deciding(p.matches)
	}
	return l.assign(p)
}

// deciding returns the limits that decide if too many apply. A check that failed instead would switch all of them off.
// Blocks come first, then limits for every client, and shadow limits last. Among equals the oldest policies stay. So neither
// a tenant's own policies nor new ones can displace an operator's.
func deciding(matches []policy.Match) []policy.Match {
	rank := func(m *policy.Match) int {
		switch {
		case blocks(m):
			return 0
		case m.Limit.Shadow:
			return 3
		case m.Own:
			return 2
		}
		return 1
	}

	slices.SortFunc(matches, func(a, b policy.Match) int {
		return cmp.Or(cmp.Compare(rank(&a), rank(&b)), cmp.Compare(a.Limit.Policy, b.Limit.Policy))
	})
	return matches[:limits.MaxLimits]
}

// address returns the standard form of an IP address, so that all spellings are counted together.
func address(given string) (string, error) {
	if given == "" {
		return "", nil
	}

	ip, err := subject.Address(given)
	if err != nil {
		return "", serve.Invalidf("ip: %v", err)
	}
	return ip, nil
}

// assign adds each limit to the part of its group. It validates all limits, because a command that a state machine
// cannot decode would stop all replicas.
func (l *service) assign(p *plan) error {
	t := l.node.Topology()
	if t == nil {
		return fsm.ErrNotLeader
	}

	first, err := shardAt(t, p.subjectSlot())
	if err != nil {
		return err
	}

	p.node = l.node
	p.parts = append(p.room.parts[:0], part{group: first, weight: p.weight, limits: p.room.limits[:0], at: p.room.at[:0]})
	for i := range p.matches {
		m := &p.matches[i]
		if err := m.Limit.Validate(); err != nil {
			return serve.Invalidf("invalid limit: %v", err)
		}

		weight := p.weight
		if p.weights != nil {
			weight = p.weights[i]
		}
		if m.Limit.Owner != 0 && !serve.AllHaveLevel(l.node, fsm.RulesLevel) {
			m.Limit.Owner = 0
		}

		m.Limit.Home = limits.Home{Slot: routing.Slot(m.RoutingKey), Known: true}
		group, err := shardAt(t, m.Limit.Home.Slot)
		if err != nil {
			return err
		}

		at := 0
		for at < len(p.parts) && (p.parts[at].group != group || p.parts[at].weight != weight || len(p.parts[at].limits) == limits.MaxLimits) {
			at++
		}

		if at == len(p.parts) {
			p.parts = append(p.parts, part{group: group, weight: weight})
		}

		p.parts[at].limits = append(p.parts[at].limits, m.Limit)
		p.parts[at].at = append(p.parts[at].at, i)
	}

	if len(p.parts[0].limits) == 0 { // no limit is in the subject's group
		p.parts = p.parts[1:]
	}
	return nil
}

// subjectSlot returns the slot to which SDKs send the request.
func (p *plan) subjectSlot() uint16 { return routing.Slot(p.request.SubjectKey()) }

// take returns the call for a check with one part.
func (p *plan) take() fsm.Call {
	call, _ := p.appendTake(nil)
	return call
}

// appendTake is like take, but appends the body of the call to buf.
func (p *plan) appendTake(buf []byte) (fsm.Call, []byte) {
	q := limits.TakeRequest{Weight: p.parts[0].weight, Limits: p.parts[0].limits}
	begin := len(buf)
	buf = q.Append(buf)
	return fsm.Call{Type: limits.TypeID, Op: limits.OpTake, Body: buf[begin:len(buf):len(buf)]}, buf
}

// unlimited is the remaining quota if no policy applies.
const unlimited = 1<<32 - 1

// answerRoom is the memory for an answer with one limit, the usual case.
type answerRoom struct {
	response pb.CheckResponse
	states   [1]pb.LimitState
	resets   [1]timestamppb.Timestamp
	rows     [1]*pb.LimitState
}

// answer returns the response. results are those of all parts, and now is the shard time of the decision.
func (l *service) answer(p *plan, allowed bool, results []limits.LimitResult, now fsm.Time) *pb.CheckResponse {
	return l.answerIn(new(answerRoom), p, allowed, results, now)
}

// answerIn is like answer, but uses the given memory. The caller can reuse it when the response is no longer needed.
func (l *service) answerIn(room *answerRoom, p *plan, allowed bool, results []limits.LimitResult, now fsm.Time) *pb.CheckResponse {
	room.response.Reset()
	room.states[0].Reset()
	r := &room.response
	r.Allowed = allowed
	r.RemainingQuota = unlimited

	if len(results) == 0 {
		return r
	}

	states := room.states[:]
	resets := room.resets[:]
	r.Limits = room.rows[:]

	if n := len(results); n > 1 {
		states = make([]pb.LimitState, n)
		resets = make([]timestamppb.Timestamp, n)
		r.Limits = make([]*pb.LimitState, n)
	}

	var decided *pb.LimitState
	for i := range results {
		s := &states[i]
		l.fill(s, &resets[i], p, &results[i], now)
		r.Limits[i] = s
		if s.Shadow {
			continue
		}

		r.RemainingQuota = min(r.RemainingQuota, s.RemainingQuota)
		if decided == nil || (s.Denied && (!decided.Denied || longer(s.RetryAfter, decided.RetryAfter))) ||
			(!s.Denied && !decided.Denied && s.RemainingQuota < decided.RemainingQuota) {
			decided = s
		}
	}

	if decided == nil { // only shadow limits
		return r
	}

	r.ResetTime = decided.ResetTime
	r.PolicyApplied = decided.PolicyId
	if !allowed {
		r.RetryAfter = decided.RetryAfter
	}
	return r
}

// longer reports whether a is a longer wait than b. A negative wait never ends.
func longer(a, b float64) bool { return b >= 0 && (a < 0 || a > b) }

// fill sets the fields of a LimitState. The policy may have been changed or deleted since a repeated request was
// decided.
func (l *service) fill(s *pb.LimitState, reset *timestamppb.Timestamp, p *plan, r *limits.LimitResult, now fsm.Time) {
	at := min(int64(now+fsm.Time(r.ResetIn)), serve.LastMoment)
	*reset = timestamppb.Timestamp{Seconds: at / 1000, Nanos: int32(at%1000) * 1e6}
	s.PolicyId = catalog.PolicyID(r.Policy)
	s.RemainingQuota = r.Remaining
	s.CurrentUsage = r.Used
	s.Denied = r.Denied
	s.Shadow = r.Shadow
	s.ResetTime = reset

	if r.Denied {
		s.RetryAfter = serve.Seconds(r.RetryIn)
	}

	var found *catalog.Policy
	for i := range p.matches {
		if m := &p.matches[i]; m.Limit.Policy == r.Policy {
			found = m.Policy
			s.Limit, s.Window = m.Limit.Rate, serve.Seconds(m.Limit.Window)
			s.Concurrency = m.Limit.Algorithm == limits.Concurrency
			if m.Blocked {
				s.Limit, s.RemainingQuota, s.Denied, s.RetryAfter, s.ResetTime = 0, 0, true, serve.Seconds(-1), nil
			}
		}
	}

	if found == nil {
		if found = l.resolver.Policy(r.Policy); found == nil {
			return
		}
		s.Limit, s.Window = found.Rate, serve.Seconds(found.WindowMS)
		s.Concurrency = found.Algorithm == limits.Concurrency.String()
	}

	s.PolicyName = found.Name
	s.Scope = found.Scope
	s.Calendar = found.Calendar
}
