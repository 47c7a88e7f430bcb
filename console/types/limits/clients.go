package limits

import (
	"context"
	"fmt"
	"math"
	"net/url"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

var (
	assignFields = form.Fields{
		{Name: "override_rate_limit", Flag: "rate", Label: "Own rate", Help: "If empty, the policy's rate applies."},
		{Name: "override_burst_capacity", Flag: "burst", Label: "Own burst"},
		{Name: "priority", Label: "Own priority"},
		{Name: "blocked", Flag: "block", Label: "Blocked", Choices: form.Switch()},
		{Name: "unlimited", Label: "Unlimited", Choices: form.Switch()},
		{Name: "effective_from", Flag: "from", Label: "From", Help: "Such as 2026-01-31T08:00:00Z."},
		{Name: "effective_to", Flag: "to", Label: "Until"},
	}
	subjectFields = form.Fields{
		{Name: "client_id", Label: "Client"},
		{Name: "resource", Label: "Resource"},
		{Name: "ip", Label: "IP address"},
		{Name: "region", Label: "Region"},
		{Name: "api_key", Label: "API key"},
		{Name: "weight", Label: "Weight", Help: "1 if empty."},
		{Name: "policy_id", Flag: "policy", Label: "Only this policy"},
	}
	requestFields = subjectFields.Only("client_id", "resource", "ip", "region", "api_key", "weight")
	resetFields   = subjectFields.Only("client_id", "resource", "ip", "region", "api_key", "policy_id")
	// clientFields appear in URLs, so they must not include the API key.
	clientFields = subjectFields.Only("client_id", "resource", "ip", "region", "policy_id")
)

func loadTop(r *page.Request, q *pb.LimitTopRequest, into **pb.LimitTopResponse) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, page.Patience*4/5) // the service then returns partial results
		defer cancel()
		m, err := pb.NewLimitsClient(r.Conn).Top(ctx, q)
		r.Silent(m.GetMissingNodes()...)
		*into = m
		return err
	}
}

func denied(r *page.Request) (any, error) {
	minutes, err := r.Uint("minutes")
	if err != nil {
		return nil, err
	}

	d := &struct{ Top *pb.LimitTopResponse }{}
	r.Need(loadTop(r, &pb.LimitTopRequest{
		Minutes: uint32(min(minutes, math.MaxUint32)), Policy: r.Get("policy"), ClientPrefix: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor"),
	}, &d.Top))
	return d, r.Wait()
}

// subject links a denied client, given as the values of its policy's scope, to the page of its limits.
func subject(r *page.Request) (any, error) {
	var d policyData
	if err := d.load(r); err != nil {
		return nil, err
	}

	names := strings.Split(d.Policy.Scope, "+")
	values := []string{r.Text("client")}
	if len(names) > 1 {
		values = strings.Split(values[0], " ")
	}
	if len(values) != len(names) || strings.Contains(d.Policy.Scope, "api_key") { // ambiguous, or only a fingerprint
		return page.Redirect(page.URL("limit-denied", "q", r.Text("client"), "minutes", 60)), nil
	}

	pairs := []any{"resource", strings.TrimSuffix(d.Policy.Resource, "*"), "denied_by", d.Policy.Name}
	for i, name := range names {
		pairs = append(pairs, strings.Replace(name, "client", "client_id", 1), values[i])
	}
	return page.Redirect(page.URL("limit-client", pairs...)), nil
}

// states has the limits of a request.
type states struct {
	Request  url.Values
	Limits   []*pb.LimitState
	Decision *pb.CheckResponse // only after a try
}

func client(r *page.Request) (any, error) {
	d := &states{Request: clientFields.Changed(nil, r.Values)}
	if len(d.Request) == 0 || (len(d.Request) == 1 && d.Request.Has("policy_id")) {
		r.Live = ""
		return &states{}, nil
	}

	read := func(policy string, into *[]*pb.LimitState) func(context.Context) error {
		return func(ctx context.Context) error {
			m, err := pb.NewLimitsClient(r.Conn).Status(ctx, &pb.LimitStatusRequest{
				ClientId: r.Get("client_id"), Resource: r.Get("resource"), Ip: r.Get("ip"), Region: r.Get("region"), PolicyId: policy,
			})
			*into = m.GetPolicies()

			for _, l := range *into {
				l.Denied = l.RemainingQuota == 0 // Status asks for no tokens
			}
			return err
		}
	}

	var matching []*pb.LimitState
	r.Need(read(r.Get("policy_id"), &matching))
	if name := r.Get("denied_by"); name != "" { // checks can name a policy that does not match by itself
		r.Go(name, read(name, &d.Limits))
	}

	err := r.Wait()
	for _, l := range matching {
		if len(d.Limits) == 0 || l.PolicyId != d.Limits[0].PolicyId {
			d.Limits = append(d.Limits, l)
		}
	}
	return d, err
}

// subjectCommand returns the command for a request. It leaves out the API key, because commands are stored in a cookie.
func subjectCommand(verb string, fields form.Fields, q proto.Message) string {
	var flags, args []string
	for _, flag := range fields.Flags(q) {
		switch name, value, _ := strings.Cut(flag, "="); name {
		case "--client-id":
			args = append(args, value)
		case "--api-key":
			flags = append(flags, name+"=KEY")
		default:
			flags = append(flags, flag)
		}
	}
	return form.Command(verb, flags, args...)
}

func checkForm(*page.Request) (any, error) { return requestFields, nil }

func try(r *page.Request) (page.Done, error) {
	q, given, limits := &pb.CheckRequest{}, requestFields.Changed(nil, r.Values), pb.NewLimitsClient(r.Conn)
	if err := requestFields.Fill(q, given); err != nil {
		return page.Done{}, err
	}

	decide := limits.Peek
	command := "limit check --peek"
	message := "Checked without taking tokens."

	if r.Get("take") != "" {
		decide = limits.Check
		command = "limit check"
		message = "Checked as a real request."
	}

	m, err := decide(r.Context(), q)
	return page.Done{Message: message, Command: subjectCommand(command, requestFields, q), Show: &states{given, m.GetLimits(), m}}, err
}

func reset(r *page.Request) (page.Done, error) {
	q := &pb.LimitResetRequest{}
	if err := resetFields.Read(r, q); err != nil {
		return page.Done{}, err
	}
	m, err := pb.NewLimitsClient(r.Conn).Reset(r.Context(), q)
	return page.Done{Message: fmt.Sprintf("Limits reset: %d.", m.GetReset_()), Command: subjectCommand("limit reset", resetFields, q)}, err
}

type clientList = listing[*pb.Assignment]

func assignments(r *page.Request) (any, error) {
	d := &policyData{Clients: clientList{Next: r.Text("cursor")}}
	q := &pb.ListClientsRequest{PolicyId: r.Get("policy"), Contains: r.Get("q"), Blocked: r.Get("only") == "blocked", Unlimited: r.Get("only") == "unlimited"}
	r.Need(func(ctx context.Context) error {
		return d.Clients.fill(q.Contains != "" || q.Blocked || q.Unlimited, (*pb.Assignment).GetClientId, func(size uint32) (clientList, error) {
			q.PageSize = size
			q.PageToken = d.Clients.Next
			m, err := pb.NewPoliciesClient(r.Conn).ListClients(ctx, q)
			return clientList{m.GetClients(), m.GetNextPageToken(), m.GetTotal()}, err
		})
	})
	return d, d.load(r)
}

func assign(r *page.Request) (page.Done, error) {
	q := &pb.AssignClientsRequest{PolicyId: r.Get("policy")}
	for line := range strings.Lines(r.Text("clients")) {
		if id := strings.TrimSpace(line); id != "" {
			q.ClientIds = append(q.ClientIds, id)
		}
	}

	given := assignFields.Changed(url.Values{"blocked": {"false"}, "unlimited": {"false"}}, r.Values)
	if err := assignFields.Fill(q, given); err != nil {
		return page.Done{}, err
	}

	m, err := pb.NewPoliciesClient(r.Conn).AssignClients(r.Context(), q)
	return page.Done{
		Message: fmt.Sprintf("Assignments saved: %d.", m.GetAssigned()),
		Command: form.Command("policy assign", assignFields.Flags(q), append([]string{q.PolicyId}, q.ClientIds...)...),
	}, err
}

func unassign(r *page.Request) (page.Done, error) {
	name := r.Get("policy")
	id := r.Text("client")
	m, err := pb.NewPoliciesClient(r.Conn).UnassignClients(r.Context(), &pb.UnassignClientsRequest{PolicyId: name, ClientIds: []string{id}})
	return page.Done{Message: fmt.Sprintf("Assignments removed: %d.", m.GetUnassigned()), Command: form.Command("policy unassign", nil, name, id)}, err
}
