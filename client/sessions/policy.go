package sessions

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// RiskAction is the action to take when a session raises a risk signal; see [PolicyConfig].
type RiskAction string

// The actions for a risk signal.
const (
	RiskIgnore RiskAction = "ignore"
	RiskFlag   RiskAction = "flag"    // set Session.Flagged
	RiskStepUp RiskAction = "step_up" // reject the token until the user has authenticated again; see RotateOptions.StepUpDone
	RiskRevoke RiskAction = "revoke"  // revoke the session
)

// PolicyConfig holds the defaults for one session type and the action for each risk signal. In [Service.ConfigurePolicy], a zero field keeps
// its current value.
type PolicyConfig struct {
	// IdleTimeout, AbsoluteTimeout and RefreshTimeout are the defaults for the fields of [CreateOptions]. IdleTimeout may be
	// [NoIdleTimeout].
	IdleTimeout     time.Duration
	AbsoluteTimeout time.Duration
	RefreshTimeout  time.Duration
	// RefreshGrace is how long an exchanged refresh token stays valid, because other browser tabs may still use it. It is
	// between 10 seconds and 2 minutes.
	RefreshGrace time.Duration

	// MaxSessions, MaxDevices, OnLimit and IPBinding are the defaults for the fields of [CreateOptions]. Each limit may be [NoLimit].
	MaxSessions int
	MaxDevices  int
	OnLimit     OnLimit
	IPBinding   IPBinding

	// OnNetworkChange applies when a token is presented from another network than before.
	OnNetworkChange RiskAction
	// OnTwoNetworks applies when a token is presented from two networks alternately within ten seconds.
	OnTwoNetworks RiskAction
	// OnDeviceChange applies when a token is presented on another device.
	OnDeviceChange RiskAction
	// OnBurst applies when a token is presented more than Burst times in ten seconds. Burst may be [NoLimit].
	OnBurst RiskAction
	Burst   int
}

// Policy is the policy of a session type. Every type has one, so policies can be neither created nor deleted.
type Policy struct {
	Type Type
	PolicyConfig
	// Revision counts the updates of the policy. It is 0 until the first one.
	Revision  uint32
	UpdatedAt time.Time
}

// ListPolicies yields the policies of all session types.
func (s *Service) ListPolicies(ctx context.Context) iter.Seq2[*Policy, error] {
	policies := conn.Unpaginated(func() ([]*pb.SessionPolicy, error) {
		resp, err := s.admin().ListPolicies(ctx, &pb.ListSessionPoliciesRequest{})
		return resp.GetPolicies(), err
	})
	return conn.Convert(policies, policyFromProto)
}

// GetPolicy returns the policy of a session type. For an unknown type, the error is a client.ErrNotFound.
func (s *Service) GetPolicy(ctx context.Context, sessionType Type) (*Policy, error) {
	for p, err := range s.ListPolicies(ctx) {
		if err != nil {
			return nil, err
		}
		if p.Type == sessionType {
			return p, nil
		}
	}
	return nil, fmt.Errorf("%w: no session type %q", conn.ErrNotFound, sessionType)
}

// ConfigurePolicyOptions are the options of [Service.ConfigurePolicy].
type ConfigurePolicyOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the policy has this revision. 0 means that it must not have been
	// configured yet. That condition is checked by a separate read, so two concurrent first changes can both succeed.
	IfRevision *uint32
}

// ConfigurePolicy changes the policy of a session type and returns it. Zero fields of config keep their current values. RefreshGrace and the
// actions for risk signals apply to all sessions; the other fields apply only to new sessions.
//
// After a client.ErrOutcomeUnknown, call GetPolicy to see whether the change was made.
func (s *Service) ConfigurePolicy(ctx context.Context, sessionType Type, config PolicyConfig, opts *ConfigurePolicyOptions) (*Policy, error) {
	req, err := policyRequest(sessionType, config)
	if err != nil {
		return nil, err
	}

	revision := orZero(opts).IfRevision
	req.ExpectedRevision = orZero(revision)
	if revision != nil && *revision == 0 { // the cluster takes 0 for no condition
		current, err := s.GetPolicy(ctx, sessionType)
		if err != nil {
			return nil, err
		}
		if current.Revision != 0 {
			return nil, fmt.Errorf("%w: the policy has the revision %d, not 0", conn.ErrConflict, current.Revision)
		}
	}

	resp, err := s.admin().PutPolicy(ctx, req)
	if err != nil {
		return nil, err
	}
	return policyFromProto(resp), nil
}

// policyRequest validates a policy and converts it to a request.
func policyRequest(sessionType Type, c PolicyConfig) (*pb.PutSessionPolicyRequest, error) {
	idle, idleErr := idleTimeoutToProto(c.IdleTimeout)
	absolute, absoluteErr := timeoutToProto("AbsoluteTimeout", c.AbsoluteTimeout)
	refresh, refreshErr := timeoutToProto("RefreshTimeout", c.RefreshTimeout)
	grace, graceErr := timeoutToProto("RefreshGrace", c.RefreshGrace)
	if err := cmp.Or(idleErr, absoluteErr, refreshErr, graceErr); err != nil {
		return nil, err
	}

	req := &pb.PutSessionPolicyRequest{
		Type: string(sessionType), IdleTimeout: idle, AbsoluteTimeout: absolute, RefreshTimeout: refresh, RefreshGrace: grace,
		MaxSessions: limitToProto(c.MaxSessions), MaxDevices: limitToProto(c.MaxDevices),
		OnLimit: string(c.OnLimit), IpBinding: string(c.IPBinding),
		OnNetworkChange: string(c.OnNetworkChange), OnTwoNetworks: string(c.OnTwoNetworks), OnDeviceChange: string(c.OnDeviceChange),
		OnBurst: string(c.OnBurst), Burst: limitToProto(c.Burst),
	}
	return req, checkFieldLengths(
		namedField{"type", req.Type}, namedField{"on_limit", req.OnLimit}, namedField{"ip_binding", req.IpBinding},
		namedField{"on_network_change", req.OnNetworkChange}, namedField{"on_two_networks", req.OnTwoNetworks},
		namedField{"on_device_change", req.OnDeviceChange}, namedField{"on_burst", req.OnBurst},
	)
}

func policyFromProto(m *pb.SessionPolicy) *Policy {
	config := PolicyConfig{
		IdleTimeout:     cmp.Or(conn.Seconds(m.IdleTimeout), NoIdleTimeout),
		AbsoluteTimeout: conn.Seconds(m.AbsoluteTimeout),
		RefreshTimeout:  conn.Seconds(m.RefreshTimeout),
		RefreshGrace:    conn.Seconds(m.RefreshGrace),
		MaxSessions:     cmp.Or(int(m.MaxSessions), NoLimit),
		MaxDevices:      cmp.Or(int(m.MaxDevices), NoLimit),
		OnLimit:         OnLimit(m.OnLimit),
		IPBinding:       IPBinding(m.IpBinding),
		OnNetworkChange: RiskAction(m.OnNetworkChange),
		OnTwoNetworks:   RiskAction(m.OnTwoNetworks),
		OnDeviceChange:  RiskAction(m.OnDeviceChange),
		OnBurst:         RiskAction(m.OnBurst),
		Burst:           cmp.Or(int(m.Burst), NoLimit),
	}
	return &Policy{Type: Type(m.Type), PolicyConfig: config, Revision: m.Revision, UpdatedAt: conn.TimeOf(m.UpdatedAt)}
}
