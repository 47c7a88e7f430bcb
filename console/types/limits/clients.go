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
		{Name: "field", Label: "Compare with", Help: "client, api_key, region or resource. If empty, what the policy counts by."},
		{Name: "override_rate_limit", Flag: "rate", Label: "Own rate", Help: "If empty, the policy's rate applies."},
		{Name: "override_burst_capacity", Flag: "burst", Label: "Own burst"},
		{Name: "priority", Label: "Own priority"},
		{Name: "blocked", Flag: "block", Label: "Blocked", Choices: form.BoolChoices()},
		{Name: "unlimited", Label: "Unlimited", Choices: form.BoolChoices()},
		{Name: "effective_from", Flag: "from", Label: "From", Help: "Such as 2026-01-31T08:00:00Z."},
		{Name: "effective_to", Flag: "to", Label: "Until"},
	}
	// subjectFields are the attributes of a rate-limit check, which determine the limits that apply to it.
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

// loadTop returns a loader, for Request.Go or Request.GoRequired, that stores the most frequently denied clients in *into.
func loadTop(r *page.Request, req *pb.LimitTopRequest, into **pb.LimitTopResponse) func(context.Context) error {
	return func(ctx context.Context) error {
		ctx, cancel := context.WithTimeout(ctx, page.LoadTimeout*4/5) // time out before the page does, to get partial results
		defer cancel()
		resp, err := pb.NewLimitsClient(r.Conn).Top(ctx, req)
		r.AddUnresponsiveNodes(resp.GetMissingNodes()...)
		*into = resp
		return err
	}
}

func listDenied(r *page.Request) (any, error) {
	minutes, err := r.Uint("minutes")
	if err != nil {
		return nil, err
	}

	d := &struct{ Top *pb.LimitTopResponse }{}
	r.GoRequired(loadTop(r, &pb.LimitTopRequest{
		Minutes: uint32(min(minutes, math.MaxUint32)), Policy: r.Get("policy"), ClientPrefix: r.Get("q"), PageSize: pageSize, PageToken: r.Get("cursor"),
	}, &d.Top))
	return d, r.Wait()
}

// redirectToClient redirects from a row in the list of denied clients to the page that shows that client's limits. The "client"
// parameter holds one space-separated value for each part of the policy's scope.
func redirectToClient(r *page.Request) (any, error) {
	var d policyData
	if err := d.load(r); err != nil {
		return nil, err
	}

	names := strings.Split(d.Policy.Scope, "+")
	values := []string{r.Text("client")}
	if len(names) > 1 {
		values = strings.Split(values[0], " ")
	}
	if len(values) != len(names) || strings.Contains(d.Policy.Scope, "api_key") { // the value is ambiguous, or has only an API key's fingerprint
		return page.Redirect(page.URL("limit-denied", "q", r.Text("client"), "minutes", 60)), nil
	}

	pairs := []any{"resource", strings.TrimSuffix(d.Policy.Resource, "*"), "denied_by", d.Policy.Name}
	for i, name := range names {
		pairs = append(pairs, strings.Replace(name, "client", "client_id", 1), values[i])
	}
	return page.Redirect(page.URL("limit-client", pairs...)), nil
}

// limitStates holds the state of each limit that applies to a check.
type limitStates struct {
	Request  url.Values
	Limits   []*pb.LimitState
	Decision *pb.CheckResponse // set only by tryCheck
}

func showClient(r *page.Request) (any, error) {
	d := &limitStates{Request: clientFields.Changed(nil, r.Values)}
	if len(d.Request) == 0 || (len(d.Request) == 1 && d.Request.Has("policy_id")) {
		r.Live = ""
		return &limitStates{}, nil
	}

	read := func(policy string, into *[]*pb.LimitState) func(context.Context) error {
		return func(ctx context.Context) error {
			resp, err := pb.NewLimitsClient(r.Conn).Status(ctx, &pb.LimitStatusRequest{
				ClientId: r.Get("client_id"), Resource: r.Get("resource"), Ip: r.Get("ip"), Region: r.Get("region"), PolicyId: policy,
			})
			*into = resp.GetPolicies()

			for _, l := range *into {
				l.Denied = l.RemainingQuota == 0 // Status requests no tokens, so infer denial from the quota
			}
			return err
		}
	}

	var matching []*pb.LimitState
	r.GoRequired(read(r.Get("policy_id"), &matching))
	if name := r.Get("denied_by"); name != "" { // the denied check may have selected this policy explicitly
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

// subjectCommand returns the CLI command that is equivalent to req. It replaces the API key with a placeholder, because the
// command is stored in the flash cookie.
func subjectCommand(verb string, fields form.Fields, req proto.Message) string {
	var flags, args []string
	for _, flag := range fields.Flags(req) {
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

// tryCheck runs the rate-limit check that the form describes. It consumes tokens only if the "take" field is set.
func tryCheck(r *page.Request) (page.Done, error) {
	req, input, limits := &pb.CheckRequest{}, requestFields.Changed(nil, r.Values), pb.NewLimitsClient(r.Conn)
	if err := requestFields.Fill(req, input); err != nil {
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

	resp, err := decide(r.Context(), req)
	return page.Done{Message: message, Command: subjectCommand(command, requestFields, req), Show: &limitStates{input, resp.GetLimits(), resp}}, err
}

func reset(r *page.Request) (page.Done, error) {
	req := &pb.LimitResetRequest{}
	if err := resetFields.Read(r, req); err != nil {
		return page.Done{}, err
	}
	resp, err := pb.NewLimitsClient(r.Conn).Reset(r.Context(), req)
	return page.Done{Message: fmt.Sprintf("Limits reset: %d.", resp.GetReset_()), Command: subjectCommand("limit reset", resetFields, req)}, err
}

type clientList = listing[*pb.Assignment]

func listAssignments(r *page.Request) (any, error) {
	d := &policyData{Clients: clientList{Next: r.Text("cursor")}}
	req := &pb.ListClientsRequest{PolicyId: r.Get("policy"), Contains: r.Get("q"), Blocked: r.Get("only") == "blocked", Unlimited: r.Get("only") == "unlimited"}
	r.GoRequired(func(ctx context.Context) error {
		return d.Clients.fill(req.Contains != "" || req.Blocked || req.Unlimited, (*pb.Assignment).GetClientId, func(size uint32) (clientList, error) {
			req.PageSize = size
			req.PageToken = d.Clients.Next
			resp, err := pb.NewPoliciesClient(r.Conn).ListClients(ctx, req)
			return clientList{resp.GetClients(), resp.GetNextPageToken(), resp.GetTotal()}, err
		})
	})
	return d, d.load(r)
}

func assign(r *page.Request) (page.Done, error) {
	req := &pb.AssignClientsRequest{PolicyId: r.Get("policy")}
	for line := range strings.Lines(r.Text("clients")) {
		if id := strings.TrimSpace(line); id != "" {
			req.ClientIds = append(req.ClientIds, id)
		}
	}

	input := assignFields.Changed(url.Values{"blocked": {"false"}, "unlimited": {"false"}}, r.Values)
	if err := assignFields.Fill(req, input); err != nil {
		return page.Done{}, err
	}

	api := pb.NewPoliciesClient(r.Conn)
	p, err := api.GetPolicy(r.Context(), &pb.GetPolicyRequest{PolicyId: req.PolicyId})
	if err != nil {
		return page.Done{}, err
	}

	// The command is stored in the flash cookie, so it must not contain API keys.
	args := []string{req.PolicyId}
	for _, id := range req.ClientIds {
		if strings.Contains(p.Scope, "api_key") && req.Field != "client" && id != "*" {
			id = "KEY"
		}
		args = append(args, id)
	}

	resp, err := api.AssignClients(r.Context(), req)
	return page.Done{
		Message: fmt.Sprintf("Assignments saved: %d.", resp.GetAssigned()),
		Command: form.Command("policy assign", assignFields.Flags(req), args...),
	}, err
}

func unassign(r *page.Request) (page.Done, error) {
	name := r.Get("policy")
	id := r.Text("client")
	resp, err := pb.NewPoliciesClient(r.Conn).UnassignClients(r.Context(), &pb.UnassignClientsRequest{PolicyId: name, ClientIds: []string{id}})
	return page.Done{Message: fmt.Sprintf("Assignments removed: %d.", resp.GetUnassigned()), Command: form.Command("policy unassign", nil, name, id)}, err
}
