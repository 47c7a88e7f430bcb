package bench

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/load"
)

// benchPolicy creates a rate-limit policy that never denies and returns its resource. If given is not empty, it returns
// that resource instead and creates nothing.
func benchPolicy(ctx context.Context, cl *client.Client, given string) (resource string, cleanup func(context.Context) error, err error) {
	if given != "" {
		return given, func(context.Context) error { return nil }, nil
	}

	policies := limitspb.NewPoliciesClient(cl.Conn())
	resource = "bench-" + strconv.FormatInt(time.Now().UnixNano(), 36)
	p, err := policies.CreatePolicy(ctx, &limitspb.CreatePolicyRequest{
		Name: resource, Algorithm: "token_bucket", RateLimit: 1_000_000_000, TimeWindow: 1, Resource: resource,
		Description: "created by holdfast bench",
	})
	if err != nil {
		return "", nil, err
	}

	cleanup = func(ctx context.Context) error {
		_, err := policies.DeletePolicy(ctx, &limitspb.DeletePolicyRequest{PolicyId: p.PolicyId})
		return err
	}

	if _, err := policies.AssignClients(ctx, &limitspb.AssignClientsRequest{PolicyId: p.PolicyId, ClientIds: []string{"*"}}); err != nil {
		return "", nil, errors.Join(err, cleanup(ctx))
	}
	return resource, cleanup, nil
}

func benchCheck(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	resource, cleanup, err := benchPolicy(ctx, cl, r.resource)
	if err != nil {
		return nil, nil, err
	}

	names := keyNames(r.keys)
	return func(ctx context.Context, caller, key int) error {
		d, err := r.clientOf(caller).Limits().Check(ctx, limits.Request{Client: names[key], Resource: resource})
		if err == nil && (!d.Allowed || d.Policy == "") {
			return fmt.Errorf("check was denied or no policy applied: %+v", d)
		}
		return err
	}, cleanup, nil
}

func benchLease(ctx context.Context, cl *client.Client, r *benchRun) (load.OpFunc, func(context.Context) error, error) {
	resource, cleanup, err := benchPolicy(ctx, cl, r.resource)
	if err != nil {
		return nil, nil, err
	}

	names := keyNames(r.keys)
	return func(ctx context.Context, caller, key int) error {
		d, err := r.clientOf(caller).Limits().Async(ctx, limits.Request{Client: names[key], Resource: resource})
		if err == nil && (!d.Allowed || d.Fallback) {
			return fmt.Errorf("check was denied or decided without a lease: %+v", d)
		}
		return err
	}, cleanup, nil
}
