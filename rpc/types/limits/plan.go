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

// plan is a validated check together with the limits that apply to it, grouped by shard. It belongs to one request.
type plan struct {
	node serve.Node
	// request holds the normalized fields (client, API key and so on) that select policies and counters.
	request policy.Request
	weight  uint32
	matches []policy.Match
	weights []uint32 // one weight per match, or nil if all use weight
	// parts are the commands to send, usually one per shard. The first is for the shard of the request's subject (see subjectSlot),
	// if any of the limits is in that shard. A plan with one part is decided in one step.
	parts []part
	// forTenant is set if the client is a tenant, whose grants cover only some names.
	forTenant bool

	// inline is storage that avoids allocations for a check with one limit, the common case.
	inline struct {
		matches [1]policy.Match
		parts   [1]part
		limits  [1]limits.Limit
		at      [1]int
		results [1]limits.LimitResult
	}
}

// planCheck fills p for a request that takes tokens. It rejects a weight of 0, which is usually a mistake and would
// always be allowed.
func (l *service) planCheck(p *plan, req *pb.CheckRequest) error {
	if req != nil && req.Weight != nil && *req.Weight == 0 {
		return serve.Invalidf("weight must be 1 to %d; use peek to take no tokens", limits.MaxRate)
	}
	return l.planDecision(p, req)
}

// planDecision fills p with the limits of a request, and with any policies that block its client.
func (l *service) planDecision(p *plan, req *pb.CheckRequest) (err error) {
	if err := l.resolveLimits(p, req); err != nil {
		return err
	}

	p.matches, err = l.resolver.AppendBlocks(p.matches, p.request, l.now)
	p.dropPartsIfBlocked()
	return err
}

// dropPartsIfBlocked removes all parts if a policy blocks the client, because a blocked check takes no tokens. The decision then comes
// from localDecision.
func (p *plan) dropPartsIfBlocked() {
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			p.parts = nil
		}
	}
}

// blocks reports whether a limit denies every request of the client. Shadow limits never deny.
func blocks(m *policy.Match) bool { return m.Blocked && !m.Limit.Shadow }

// localDecision returns the decision for a plan without parts: denied if a policy blocks the client, and allowed otherwise.
func (p *plan) localDecision() decision {
	d := decision{allowed: true}
	for i := range p.matches {
		if blocks(&p.matches[i]) {
			d.allowed = false
			d.results = append(d.results, limits.LimitResult{Policy: p.matches[i].Limit.Policy})
		}
	}
	return d
}

// resolveLimits validates a request and fills p with its limits. If no limit applies, the plan has no parts.
func (l *service) resolveLimits(p *plan, req *pb.CheckRequest) error {
	if req == nil {
		return serve.Invalidf("the check is missing")
	}

	p.weight = 1
	if req.Weight != nil {
		p.weight = req.GetWeight()
	}

	ip, err := canonicalIP(req.Ip)
	if err != nil {
		return err
	}

	p.request = policy.Request{
		Client: subject.Client(req.ClientId), APIKey: subject.Normalize(req.ApiKey), IP: ip, Region: subject.Normalize(req.Region),
		Resource: subject.Normalize(req.Resource), Policies: req.Policies,
	}

	if req.ClientId == "" && req.ApiKey == "" && req.Resource == "" && req.Ip == "" && req.Region == "" {
		return serve.Invalidf("give at least one of client_id, api_key, ip, region and resource")
	}
	if p.weight > limits.MaxRate {
		return serve.Invalidf("weight must be at most %d", limits.MaxRate)
	}

	p.matches, err = l.resolver.Resolve(p.inline.matches[:0], &p.request, l.now)
	if err != nil {
		return err
	}
	if len(p.matches) == 0 {
		return nil
	}

	if len(p.matches) > limits.MaxLimits {
		p.matches = selectEnforced(p.matches)
	}
	return l.groupByShard(p)
}

// selectEnforced selects the limits.MaxLimits limits to enforce when more than that apply. Failing the check instead would
// disable all of them.
//
// Blocks come first, then limits assigned to every client, then limits assigned to this client, and shadow limits last. Ties
// go to the oldest policy. As a result, an operator's policy cannot be displaced by a tenant's policy or by a newer one.
func selectEnforced(matches []policy.Match) []policy.Match {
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

// canonicalIP returns the canonical form of an IP address, so that different spellings of one address share a counter.
func canonicalIP(given string) (string, error) {
	if given == "" {
		return "", nil
	}

	ip, err := subject.Address(given)
	if err != nil {
		return "", serve.Invalidf("ip: %v", err)
	}
	return ip, nil
}

// groupByShard groups the matches of p into parts by shard. It validates every limit, because a command that the state machine
// cannot decode would halt all replicas.
func (l *service) groupByShard(p *plan) error {
	// All parts must be computed from the same topology, or they could overlap.
	t := l.node.Topology()
	if t == nil {
		return fsm.ErrNotLeader
	}

	subjectShard, err := serve.ShardIn(t, p.subjectSlot())
	if err != nil {
		return err
	}

	p.node = l.node
	p.parts = append(p.inline.parts[:0], part{group: subjectShard.ID, weight: p.weight, limits: p.inline.limits[:0], matchIndexes: p.inline.at[:0]})
	for i := range p.matches {
		m := &p.matches[i]
		if err := m.Limit.Validate(); err != nil {
			return serve.Invalidf("invalid limit: %v", err)
		}

		weight := p.weight
		if p.weights != nil {
			weight = p.weights[i]
		}

		// Nodes below fsm.RulesLevel cannot decode Limit.Owner.
		if m.Limit.Owner != 0 && !serve.AllHaveLevel(l.node, fsm.RulesLevel) {
			m.Limit.Owner = 0
		}

		m.Limit.Home = limits.Home{Slot: routing.Slot(m.RoutingKey), Known: true}
		shard, err := serve.ShardIn(t, m.Limit.Home.Slot)
		if err != nil {
			return err
		}

		// Add the limit to the first part that accepts it, or start a new one.
		at := 0
		ordinal := 0
		for at < len(p.parts) && !p.parts[at].accepts(shard.ID, weight) {
			if p.parts[at].group == shard.ID {
				ordinal++
			}
			at++
		}
		if at == len(p.parts) {
			p.parts = append(p.parts, part{group: shard.ID, weight: weight, ordinal: ordinal})
		}

		p.parts[at].limits = append(p.parts[at].limits, m.Limit)
		p.parts[at].matchIndexes = append(p.parts[at].matchIndexes, i)
	}

	if len(p.parts[0].limits) == 0 { // no limit is in the subject's group
		p.parts = p.parts[1:]
	}
	return nil
}

// subjectSlot returns the hash slot of the request's subject: the first of client, API key, IP address, region and resource
// that is set. SDKs send the request to that slot's shard.
func (p *plan) subjectSlot() uint16 { return routing.Slot(p.request.SubjectKey()) }

// take returns the command that takes the tokens, for a check with one part.
func (p *plan) take() fsm.Call {
	call, _ := p.appendTake(nil)
	return call
}

// appendTake returns the take call for a check with one part. It appends the call's body to buf, and also returns the
// extended buffer.
func (p *plan) appendTake(buf []byte) (fsm.Call, []byte) {
	req := limits.TakeRequest{Weight: p.parts[0].weight, Limits: p.parts[0].limits}
	begin := len(buf)
	buf = req.Append(buf)
	return fsm.Call{Type: limits.TypeID, Op: limits.OpTake, Body: buf[begin:len(buf):len(buf)]}, buf
}

// unlimited is the remaining quota if no policy applies.
const unlimited = 1<<32 - 1

// responseBuf is inline storage for a response with one limit, the common case.
type responseBuf struct {
	response pb.CheckResponse
	states   [1]pb.LimitState
	resets   [1]timestamppb.Timestamp
	rows     [1]*pb.LimitState
}

// response builds the response to a check. results are those of all parts, and now is the shard time of the decision.
func (l *service) response(p *plan, allowed bool, results []limits.LimitResult, now fsm.Time) *pb.CheckResponse {
	return l.responseInto(new(responseBuf), p, allowed, results, now)
}

// responseInto builds the response to a check in buf. The caller can reuse buf once the response is no longer needed.
func (l *service) responseInto(buf *responseBuf, p *plan, allowed bool, results []limits.LimitResult, now fsm.Time) *pb.CheckResponse {
	buf.response.Reset()
	buf.states[0].Reset()

	resp := &buf.response
	resp.Allowed = allowed
	resp.RemainingQuota = unlimited

	if len(results) == 0 {
		return resp
	}

	states := buf.states[:]
	resets := buf.resets[:]
	resp.Limits = buf.rows[:]

	if n := len(results); n > 1 {
		states = make([]pb.LimitState, n)
		resets = make([]timestamppb.Timestamp, n)
		resp.Limits = make([]*pb.LimitState, n)
	}

	// The top-level fields of the response come from the strictest limit that is enforced.
	var strictest *pb.LimitState
	for i := range results {
		s := &states[i]
		l.fillLimitState(s, &resets[i], p, &results[i], now)
		resp.Limits[i] = s
		if s.Shadow {
			continue
		}

		resp.RemainingQuota = min(resp.RemainingQuota, s.RemainingQuota)
		if strictest == nil || stricter(s, strictest) {
			strictest = s
		}
	}

	if strictest == nil { // only shadow limits
		return resp
	}

	resp.ResetTime = strictest.ResetTime
	resp.PolicyApplied = strictest.PolicyId
	if !allowed {
		resp.RetryAfter = strictest.RetryAfter
	}
	return resp
}

// stricter reports whether a constrains the client more than b. A denied limit is stricter than one that allowed the
// request. Otherwise the longer wait, or the smaller remaining quota, is stricter.
func stricter(a, b *pb.LimitState) bool {
	if a.Denied != b.Denied {
		return a.Denied
	}
	if a.Denied {
		return longerWait(a.RetryAfter, b.RetryAfter)
	}
	return a.RemainingQuota < b.RemainingQuota
}

// longerWait reports whether a is a longer wait than b. A negative wait means forever.
func longerWait(a, b float64) bool { return b >= 0 && (a < 0 || a > b) }

// fillLimitState sets the fields of s from the result of one limit. reset is the storage for s.ResetTime.
func (l *service) fillLimitState(s *pb.LimitState, reset *timestamppb.Timestamp, p *plan, r *limits.LimitResult, now fsm.Time) {
	at := min(int64(now+fsm.Time(r.ResetIn)), serve.MaxTimestampMillis)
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
			s.Limit = m.Limit.Rate
			s.Window = serve.Seconds(m.Limit.Window)
			s.Concurrency = m.Limit.Algorithm == limits.Concurrency
			if m.Blocked {
				s.Limit = 0
				s.RemainingQuota = 0
				s.Denied = true
				s.RetryAfter = serve.Seconds(-1)
				s.ResetTime = nil
			}
		}
	}

	// A retry returns a stored result. If its policy has since been changed or deleted, the policy may be missing from p.matches.
	if found == nil {
		if found = l.resolver.Policy(r.Policy); found == nil {
			return
		}
		s.Limit = found.Rate
		s.Window = serve.Seconds(found.WindowMS)
		s.Concurrency = found.Algorithm == limits.Concurrency.String()
	}

	s.PolicyName = found.Name
	s.Scope = found.Scope
	s.Calendar = found.Calendar
}
