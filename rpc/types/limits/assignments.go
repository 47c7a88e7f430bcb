package limits

import (
	"context"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	fieldcheck "github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// validClients separates the valid client ids of a request from the rejected ones.
func validClients(ctx context.Context, policyID string, ids []string, unreadable map[uint32]string) ([]string, []*pb.RejectedClient, error) {
	if policyID == "" {
		return nil, nil, serve.Invalidf("policy_id is missing")
	}
	if len(ids) < 1 || len(ids) > catalog.MaxAssign {
		return nil, nil, serve.Invalidf("client_ids must have 1 to %d entries", catalog.MaxAssign)
	}

	var valid []string
	rejections, err := fieldcheck.Batch(ctx, "client_ids", ids, unreadable, func(id string) error {
		err := checkClientID(id)
		if err == nil {
			valid = append(valid, id)
		}
		return err
	})

	var rejected []*pb.RejectedClient
	for _, r := range rejections {
		rejected = append(rejected, &pb.RejectedClient{Index: r.Index, Reason: r.Reason})
	}
	return valid, rejected, err
}

func checkClientID(id string) error {
	if id == "" {
		return serve.Invalidf("a client has an empty id")
	}
	return serve.CheckText("a client id", id)
}

// fromTimestamp converts a Timestamp to a shard time, and nil to 0.
func fromTimestamp(name string, t *timestamppb.Timestamp) (fsm.Time, error) {
	if t == nil {
		return 0, nil
	}
	if err := t.CheckValid(); err != nil {
		return 0, serve.Invalidf("%s: %v", name, err)
	}
	return fsm.Time(t.AsTime().UnixMilli()), nil
}

// AssignClients implements the service.
func (s *policies) AssignClients(ctx context.Context, req *pb.AssignClientsRequest) (*pb.AssignClientsResponse, error) {
	clients, rejected, err := validClients(ctx, req.PolicyId, req.ClientIds, req.Unreadable)
	if err != nil {
		return nil, err
	}

	n, err := commit[uint32](ctx, s, func() (none fsm.Call, _ error) {
		p, err := s.get(ctx, req.PolicyId)
		if err != nil {
			return none, err
		}

		a, err := s.newAssign(p, req, clients)
		if err != nil {
			return none, err
		}

		if a.Policy, err = s.authorizePolicy(ctx, access.Admin, req.PolicyId); err != nil {
			return none, err
		}

		view := s.node.CatalogView()
		defer view.Close()

		if err := checkField(ctx, catalog.View(view), &p, &a, clients); err != nil {
			return none, err
		}
		if err := s.checkCrowding(&p, &a, clients); err != nil {
			return none, err
		}

		if fields := policy.Fields(&p); req.Field == "" && a.Field != "" && len(fields) > 2 && slices.ContainsFunc(clients, isNotEveryone) {
			serve.Warnf(ctx, "policy %s counts by %s, and the names are compared only with %s: set field to choose", p.Name, p.Scope, a.Field)
		}
		warnIfIneffective(ctx, &p, &a, serve.Now(s.node))

		for i, name := range req.ClientIds {
			if at := slices.Index(clients, name); at >= 0 {
				req.ClientIds[i] = hideKey(name, a.Clients[at])
			}
		}

		a.Actor = serve.Actor(ctx)
		return catalog.Call(catalog.OpAssign, a), nil
	})
	return &pb.AssignClientsResponse{Assigned: n, Rejected: rejected}, err
}

func isNotEveryone(name string) bool { return name != catalog.Everyone }

// ipv4Like matches text that looks like an IPv4 address or range, even if it is not a valid one.
var ipv4Like = regexp.MustCompile(`^\d+\.[\d.*/ -]+$`)

// warnIfIneffective adds a warning to the response if an assignment will probably not apply to the requests that the user
// intends.
func warnIfIneffective(ctx context.Context, p *catalog.Policy, a *catalog.Assign, now time.Time) {
	const ipv6ClientBits = 64 // prefix length by which package httplimit identifies IPv6 clients
	if (a.Blocked || a.Unlimited) && (!p.Active || p.Shadow || p.Rollout < 100) {
		serve.Warnf(ctx, "policy %s is inactive, in shadow mode or not rolled out to 100 %%, so this may have no effect", p.Name)
	}
	if a.To != 0 && a.To <= fsm.Time(now.UnixMilli()) {
		serve.Warnf(ctx, "effective_to has passed, so the assignment has no effect")
	}

	for _, name := range a.Clients {
		network, isNetwork := fieldcheck.ParseNetwork(name)
		address, _, _ := strings.Cut(name, "/")

		_, isAddress := fieldcheck.ParseNetwork(address)
		switch {
		case isNetwork && !policy.CountsByIP(p):
			serve.Warnf(ctx, "policy %s does not count by ip, so %q only matches exactly this text: use a policy with the scope ip", p.Name, name)
		case isNetwork && network.Bits() > ipv6ClientBits:
			serve.Warnf(ctx, "the Go middleware sends only the first 64 bits of an IPv6 address, so it will not match %q: name the /64", name)
		case !isNetwork && (isAddress || ipv4Like.MatchString(name)) && policy.CountsByIP(p):
			serve.Warnf(ctx, "%q is not a valid network such as 192.0.2.0/24, so it only matches exactly this text", name)
		case name != catalog.Everyone && strings.Contains(name, "*"):
			serve.Warnf(ctx, "%q only matches exactly this text: assignments have no patterns, but the resource of a policy has", name)
		}
	}
}

// newAssign converts a request to a catalog command. It returns an error if the overrides are not valid for the policy.
func (s *policies) newAssign(p catalog.Policy, req *pb.AssignClientsRequest, clients []string) (a catalog.Assign, err error) {
	a = catalog.Assign{Policy: req.PolicyId, Priority: req.Priority, Blocked: req.Blocked, Unlimited: req.Unlimited}
	if err := s.setNames(&a, &p, req.Field, clients); err != nil {
		return a, err
	}

	override := req.OverrideRateLimit != nil || req.OverrideBurstCapacity != nil
	if (a.Blocked && a.Unlimited) || (override && (a.Blocked || a.Unlimited)) {
		return a, serve.Invalidf("use only one of blocked, unlimited, and an override of rate or burst")
	}

	if req.OverrideRateLimit != nil {
		if policy.UsesDefaultBurst(&p) {
			p.Burst = 0
		}
		a.Rate, p.Rate = *req.OverrideRateLimit, *req.OverrideRateLimit
		if err := checkLimitParams(&p); err != nil {
			return a, serve.Invalidf("override_rate_limit: %v", err)
		}
	}

	if req.OverrideBurstCapacity != nil {
		a.Burst, p.Burst = *req.OverrideBurstCapacity, *req.OverrideBurstCapacity
		if a.Burst == 0 {
			return a, serve.Invalidf("override_burst_capacity must be at least 1")
		}
		if err := checkLimitParams(&p); err != nil {
			return a, serve.Invalidf("override_burst_capacity: %v", err)
		}
	}

	if a.From, err = fromTimestamp("effective_from", req.EffectiveFrom); err != nil {
		return a, err
	}
	if a.To, err = fromTimestamp("effective_to", req.EffectiveTo); err != nil {
		return a, err
	}
	if req.EffectiveTo != nil && a.To <= a.From {
		return a, serve.Invalidf("effective_to must be after effective_from")
	}

	return a, nil
}

// UnassignClients implements the service.
func (s *policies) UnassignClients(ctx context.Context, req *pb.UnassignClientsRequest) (*pb.UnassignClientsResponse, error) {
	clients, rejected, err := validClients(ctx, req.PolicyId, req.ClientIds, req.Unreadable)
	if err != nil {
		return nil, err
	}

	n, err := commit[uint32](ctx, s, func() (none fsm.Call, _ error) {
		ref, err := s.authorizePolicy(ctx, access.Admin, req.PolicyId)
		if err != nil {
			return none, err
		}

		p, err := s.get(ctx, req.PolicyId)
		if err != nil {
			return none, err
		}

		a := catalog.Assign{Policy: ref, Actor: serve.Actor(ctx)}
		if a.Clients, err = s.assignedNames(&p, clients); err != nil {
			return none, err
		}

		for i, name := range req.ClientIds {
			if hash := catalog.KeyHash(name); slices.Contains(a.Clients, hash) && !slices.Contains(a.Clients, name) {
				req.ClientIds[i] = hash
			}
		}
		return catalog.Call(catalog.OpUnassign, a), nil
	})
	return &pb.UnassignClientsResponse{Unassigned: n, Rejected: rejected}, err
}

// ListClients implements the service.
func (s *policies) ListClients(ctx context.Context, req *pb.ListClientsRequest) (*pb.ListClientsResponse, error) {
	ref, err := s.authorizePolicy(ctx, access.Read, req.PolicyId)
	if err != nil {
		return nil, err
	}

	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	page, err := serve.QueryCatalog[catalog.Clients](ctx, s.node, catalog.Call(catalog.OpListClients, catalog.Page{Policy: ref, After: req.PageToken, Size: size}))
	if err != nil {
		return nil, err
	}

	p, err := s.get(ctx, req.PolicyId)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListClientsResponse{}
	if req.PageToken == "" {
		if resp.Total, err = s.total(catalog.List{ClientsOf: p.Number}); err != nil {
			return nil, err
		}
	}

	contains := strings.ToLower(req.Contains)
	keyHash := catalog.KeyHash(req.Contains)
	for _, a := range page.List {
		hasName := a.Client == keyHash || strings.Contains(strings.ToLower(a.Client), contains)
		if !hasName || (req.Blocked && !a.Blocked) || (req.Unlimited && !a.Unlimited) {
			continue
		}
		resp.Clients = append(resp.Clients, assignmentMessage(&p, a))
	}

	if page.More {
		resp.NextPageToken = page.List[len(page.List)-1].Client
	}
	return resp, nil
}

func assignmentMessage(p *catalog.Policy, a catalog.Assignment) *pb.Assignment {
	m := &pb.Assignment{
		ClientId: a.Client, Field: policy.FieldOf(p, &a), Priority: a.Priority, Blocked: a.Blocked, Unlimited: a.Unlimited,
		EffectiveFrom: serve.Timestamp(a.From), EffectiveTo: serve.Timestamp(a.To),
	}
	if a.Rate != 0 {
		m.OverrideRateLimit = &a.Rate
	}
	if a.Burst != 0 {
		m.OverrideBurstCapacity = &a.Burst
	}
	return m
}
