package audit_test

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	state "github.com/holdfastdb/holdfast/fsm/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// requestAsOlderNode stores a request to block an API key in the first revision of the first policy, as a node below
// catalog.FieldsLevel does.
func (w *testCluster) requestAsOlderNode(policy, key string) {
	w.t.Helper()
	plain, _ := proto.Marshal(&limitspb.AssignClientsRequest{PolicyId: policy, ClientIds: []string{key}, Blocked: true})
	var packed bytes.Buffer
	deflate, _ := flate.NewWriter(&packed, flate.DefaultCompression)
	_, _ = deflate.Write(plain)
	_ = deflate.Close()

	after := fmt.Sprintf(`{"client_id":%q,"blocked":true}`, key)
	digest := sha256.Sum256(fmt.Appendf(nil, "%+q %d\n[]", []string{"policy", "policy", policy, key, "", after}, uint64(1<<32|1)))
	stored := &pb.StoredApproval{
		Approval: &pb.Approval{
			Method: "/holdfast.v1.Policies/AssignClients", Target: "policy " + policy, Principal: "ann", Person: "ann",
			Needs: []string{"admin:limits:" + policy, "admin:limits:" + key}, Digest: digest[:],
		},
		Change: &pb.HeldChange{
			Request: packed.Bytes(), Grants: []string{"admin"},
			Differences: []*pb.ApprovalDifference{{Target: "policy " + policy + " " + key, After: after}},
		},
	}

	synctest.Wait() // no background job may write at the older level
	w.SetCatalogLevel(catalog.FieldsLevel - 1)
	defer w.SetCatalogLevel(fsm.Level)
	if _, err := serve.ExecuteInCatalog[pb.ApprovalRef](w.t.Context(), w.Cluster, state.TypeID, state.OpRequest, stored); err != nil {
		w.t.Fatal(err)
	}
}

func TestRequestOfOlderLevelLosesItsAPIKeysAndCanBeApprovedUnlessItsTargetChanged(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.do(`POST policies {"name":"shop","scope":"api_key","rate_limit":1,"time_window":1}`,
			`PUT policies/shop/clients {"client_ids":["secret-changed"]}`, `POST protections {"kind":"policy","pattern":"shop"}`)
		w.requestAsOlderNode("shop", "secret-new")
		w.requestAsOlderNode("shop", "secret-changed")
		time.Sleep(3 * time.Second)

		got := fmt.Sprint(w.do("GET approvals/1"), w.do("GET approvals/2"))
		if strings.Contains(got, "secret") || !strings.Contains(got, catalog.KeyHash("secret-new")) {
			t.Errorf("got %s, want only hashes", got)
		}

		w.expect(w.bob, "", approveFirst)
		w.expect(w.bob, "CONFLICT", "POST approvals/2/approve {}")
		if got := w.do(`POST ratelimit/check {"api_key":"secret-changed"}`); got["allowed"] != true {
			t.Errorf("got %v, want no block", got)
		}
	})
}
