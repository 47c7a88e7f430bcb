// Package sdktest has the fixtures that the tests of the SDK share.
package sdktest

import (
	"context"
	"testing"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// Quota creates a policy with the given name and scope that allows n tokens per calendar year, so no tokens are refilled
// while a test runs. clientID is the client that the policy applies to, or "*" for all clients. The returned function
// deletes the policy. Any error fails the test immediately.
func Quota(t testing.TB, c *holdfasttest.Cluster, policy, scope, clientID string, n uint32) (remove func()) {
	ctx := context.Background()
	must := func(err error) {
		if err != nil {
			t.Fatalf("policy %s: %v", policy, err)
		}
	}

	cl, err := client.Dial(ctx, client.Config{Addrs: c.Addrs()})
	must(err)
	policies := limitspb.NewPoliciesClient(cl.Conn())
	_, err = policies.CreatePolicy(ctx, &limitspb.CreatePolicyRequest{
		Name: policy, Algorithm: "fixed_window", RateLimit: n, Calendar: "year", Scope: scope,
	})
	must(err)
	_, err = policies.AssignClients(ctx, &limitspb.AssignClientsRequest{PolicyId: policy, ClientIds: []string{clientID}})
	must(err)

	return func() {
		_, err := policies.DeletePolicy(ctx, &limitspb.DeletePolicyRequest{PolicyId: policy})
		must(err)
		_ = cl.Close()
	}
}
