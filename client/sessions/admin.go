package sessions

import (
	"context"
	"fmt"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Filter selects sessions for RevokeMatching. A session matches if it meets all conditions. At least one condition is
// required.
type Filter struct {
	Type Type
	// Device matches a substring of any value in Session.Device.
	Device        string
	CreatedBefore time.Time
	// IPRange is an IP address, or a prefix such as 192.0.2.0/24.
	IPRange string
	// From continues an earlier sweep with the same conditions. It is the last Sweep.Next, or empty to start a new sweep.
	From string
	// DryRun counts the matching sessions but does not revoke them.
	DryRun bool
}

// Sweep is the progress of RevokeMatching since Filter.From.
type Sweep struct {
	Scanned int
	// Matched is the number of sessions that matched. Unless DryRun is set, they have been revoked. The number may be too low if a
	// response was lost, because revoked sessions no longer match when the client retries.
	Matched int
	// Unreadable is the number of sessions that could not be checked because their encryption key is missing. They do
	// not match.
	Unreadable int
	// Percent is the progress of the whole sweep, from 0 to 100.
	Percent float64
	// Next is the cursor to pass as Filter.From to resume the sweep. It is empty when the sweep is complete.
	Next string
}

// RevokeMatching revokes all sessions in the cluster that match the filter. It scans them in batches and yields the progress after
// each batch. It may miss sessions that are created while it runs.
//
//	for sweep, err := range c.Sessions().RevokeMatching(ctx, sessions.Filter{IPRange: "192.0.2.0/24"}) { … }
//
// A failed batch is retried until Config.Timeout. After that, the iterator yields an error and stops. You can leave the
// loop at any time. To continue later, even after an error, set Filter.From to the last Sweep.Next.
func (s *Sessions) RevokeMatching(ctx context.Context, filter Filter) iter.Seq2[Sweep, error] {
	return func(yield func(Sweep, error) bool) {
		req := &pb.RevokeMatchingRequest{
			Type: string(filter.Type), Device: filter.Device, IpRange: filter.IPRange, Next: filter.From, DryRun: filter.DryRun,
			CreatedBefore: conn.Timestamp(filter.CreatedBefore),
		}

		err := checkFieldLengths(namedField{"type", req.Type}, namedField{"ip_range", req.IpRange}, namedField{"next", req.Next})
		if len(req.Device) > maxDeviceBytes {
			err = tooLarge("device", len(req.Device), maxDeviceBytes)
		}

		if err != nil {
			yield(Sweep{Next: filter.From}, err)
			return
		}

		for progress := (Sweep{Next: filter.From}); ; {
			resp, err := s.sweep(ctx, req)
			if err != nil {
				yield(progress, fmt.Errorf("revoke matching sessions: %w", err))
				return
			}

			progress.Scanned += int(resp.Scanned)
			progress.Matched += int(resp.Revoked)
			progress.Unreadable += int(resp.Unreadable)
			progress.Percent = resp.Percent

			progress.Next = resp.Next
			if !yield(progress, nil) || progress.Next == "" {
				return
			}
			req.Next = progress.Next
		}
	}
}

// sweep processes one batch of a sweep.
func (s *Sessions) sweep(ctx context.Context, req *pb.RevokeMatchingRequest) (resp *pb.RevokeMatchingResponse, err error) {
	if !req.DryRun {
		defer s.cache.invalidateAll()
	}
	return s.admin().RevokeMatching(ctx, req)
}

func (s *Sessions) admin() pb.SessionsClient { return pb.NewSessionsClient(s.c.Retrying()) }

// Stats holds cluster-wide session counts.
type Stats struct {
	// Active is the number of sessions now. Created and Ended are totals since the cluster was created.
	Active, Created map[Type]int
	Ended           map[EndReason]int
}

// Stats returns the cluster's session counts. It queries each shard separately, so the counts are not a consistent snapshot.
func (s *Sessions) Stats(ctx context.Context) (Stats, error) {
	resp, err := s.admin().Stats(ctx, &pb.SessionStatsRequest{})
	if err != nil {
		return Stats{}, err
	}
	return Stats{countsOf[Type](resp.Active), countsOf[Type](resp.Created), countsOf[EndReason](resp.Ended)}, nil
}

func countsOf[K ~string](m map[string]float64) map[K]int {
	counts := make(map[K]int, len(m))
	for name, n := range m {
		counts[K(name)] = int(n)
	}
	return counts
}

// RiskAction is the action to take when a session raises a risk signal; see Policy.
type RiskAction string

// The actions for a risk signal.
const (
	RiskIgnore RiskAction = "ignore"
	RiskFlag   RiskAction = "flag"    // set Session.Flagged
	RiskStepUp RiskAction = "step_up" // reject the token until a rotation with step_up_done confirms that the user authenticated again
	RiskRevoke RiskAction = "revoke"  // revoke the session
)

// Policy holds the defaults for one session type and the action for each risk signal. A Login can override the defaults.
type Policy struct {
	Type Type
	// IdleTimeout, AbsoluteTimeout and RefreshTimeout are the defaults for the Login fields of the same names. IdleTimeout may
	// be NoIdleTimeout.
	IdleTimeout, AbsoluteTimeout, RefreshTimeout time.Duration
	// RefreshGrace is how long an exchanged refresh token stays valid, because other browser tabs may still use it. It is
	// between 10 seconds and 2 minutes.
	RefreshGrace time.Duration
	// MaxSessions and MaxDevices are the default limits per user. Each may be NoLimit.
	MaxSessions, MaxDevices int
	OnLimit                 OnLimit
	IPBinding               IPBinding
	// The action for each risk signal. The signal is raised when a token is presented
	//   - OnNetworkChange: from another network than before,
	//   - OnTwoNetworks: from two networks alternately within ten seconds,
	//   - OnDeviceChange: on another device,
	//   - OnBurst: more than Burst times in ten seconds. Burst may be NoLimit.
	OnNetworkChange, OnTwoNetworks, OnDeviceChange, OnBurst RiskAction
	Burst                                                   int
	// Revision counts the updates of the policy. It is 0 while the policy has its default values.
	Revision  uint32
	UpdatedAt time.Time
}

// Policies returns the policies of all session types.
func (s *Sessions) Policies(ctx context.Context) ([]Policy, error) {
	resp, err := s.admin().ListPolicies(ctx, &pb.ListSessionPoliciesRequest{})
	if err != nil {
		return nil, err
	}

	list := make([]Policy, len(resp.Policies))
	for i, m := range resp.Policies {
		list[i] = policyFromProto(m)
	}
	return list, nil
}

// Policy returns the policy of a session type.
func (s *Sessions) Policy(ctx context.Context, sessionType Type) (Policy, error) {
	list, err := s.Policies(ctx)
	if err != nil {
		return Policy{}, err
	}

	for _, p := range list {
		if p.Type == sessionType {
			return p, nil
		}
	}
	return Policy{}, fmt.Errorf("%w: no session type %q", conn.ErrNotFound, sessionType)
}

// PutPolicy updates the policy of p.Type and returns the new policy. Zero fields of p are left unchanged. RefreshGrace and the
// actions for risk signals apply to all sessions; the other fields apply only to new sessions.
//
// If p.Revision is not 0 and the policy has another revision, nothing changes and the error is an ErrConflict. So you
// can read a policy, modify it and put it back without overwriting concurrent changes. A policy that still has its default values
// has revision 0, which disables this check; in that case, set only the fields that you want to change.
//
// After an ErrOutcomeUnknown, call Policy to see whether the change was made.
func (s *Sessions) PutPolicy(ctx context.Context, p Policy) (Policy, error) {
	req := &pb.PutSessionPolicyRequest{
		Type: string(p.Type), IdleTimeout: seconds(p.IdleTimeout), AbsoluteTimeout: seconds(p.AbsoluteTimeout),
		RefreshTimeout: seconds(p.RefreshTimeout), RefreshGrace: seconds(p.RefreshGrace), MaxSessions: limitToProto(p.MaxSessions), MaxDevices: limitToProto(p.MaxDevices),
		OnLimit: string(p.OnLimit), IpBinding: string(p.IPBinding), OnNetworkChange: string(p.OnNetworkChange),
		OnTwoNetworks: string(p.OnTwoNetworks), OnDeviceChange: string(p.OnDeviceChange), OnBurst: string(p.OnBurst), Burst: limitToProto(p.Burst), ExpectedRevision: p.Revision,
	}

	err := checkFieldLengths(
		namedField{"type", req.Type}, namedField{"on_limit", req.OnLimit}, namedField{"ip_binding", req.IpBinding}, namedField{"on_network_change", req.OnNetworkChange},
		namedField{"on_two_networks", req.OnTwoNetworks}, namedField{"on_device_change", req.OnDeviceChange}, namedField{"on_burst", req.OnBurst},
	)
	if err != nil {
		return Policy{}, err
	}

	resp, err := s.admin().PutPolicy(ctx, req)
	if err != nil {
		return Policy{}, err
	}
	return policyFromProto(resp), nil
}

func policyFromProto(m *pb.SessionPolicy) Policy {
	limitOrNoLimit := func(n uint32) int {
		if n == 0 {
			return NoLimit
		}
		return int(n)
	}

	p := Policy{
		Type: Type(m.Type), IdleTimeout: duration(m.IdleTimeout), AbsoluteTimeout: duration(m.AbsoluteTimeout),
		RefreshTimeout: duration(m.RefreshTimeout), RefreshGrace: duration(m.RefreshGrace), MaxSessions: limitOrNoLimit(m.MaxSessions), MaxDevices: limitOrNoLimit(m.MaxDevices),
		OnLimit: OnLimit(m.OnLimit), IPBinding: IPBinding(m.IpBinding), OnNetworkChange: RiskAction(m.OnNetworkChange),
		OnTwoNetworks: RiskAction(m.OnTwoNetworks), OnDeviceChange: RiskAction(m.OnDeviceChange), OnBurst: RiskAction(m.OnBurst), Burst: limitOrNoLimit(m.Burst), Revision: m.Revision,
		UpdatedAt: conn.TimeOf(m.UpdatedAt),
	}
	if p.IdleTimeout == 0 {
		p.IdleTimeout = NoIdleTimeout
	}

	return p
}
