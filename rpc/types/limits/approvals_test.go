package limits

import (
	"bytes"
	"compress/flate"
	"crypto/sha256"
	"fmt"
	"net/http"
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
	"github.com/holdfastdb/holdfast/rpc/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/audit"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// requestAsOlderNode stores a request to block an API key in the first revision of the first policy, as a node below
// catalog.FieldsLevel does.
func (s restClient) requestAsOlderNode(policy, key string) {
	s.t.Helper()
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
	s.SetCatalogLevel(catalog.FieldsLevel - 1)
	defer s.SetCatalogLevel(fsm.Level)
	if _, err := serve.ExecuteInCatalog[pb.ApprovalRef](s.t.Context(), s.Cluster, state.TypeID, state.OpRequest, stored); err != nil {
		s.t.Fatal(err)
	}
}

func TestRequestOfOlderLevelLosesItsAPIKeysAndCanBeApprovedUnlessItsTargetChanged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := restClient{servetest.New(t, nil, Type, approvals.Type, audit.Type), t}
		defer s.Close()

		s.createPolicy("shop", "api_key", "")
		s.assign("shop", "secret-changed", "")
		s.requestAsOlderNode("shop", "secret-new")
		s.requestAsOlderNode("shop", "secret-changed")

		go (&policies{node: s.Cluster, table: s.Conn.Table}).hashPlainKeys(t.Context(), serve.CatalogGroup, nil)
		time.Sleep(3 * hashingInterval)
		s.wantNotStored("secret")
		if got := fmt.Sprint(s.must("GET", "approvals/1", "")); strings.Contains(got, "secret") {
			t.Errorf("got %s, want only hashes", got)
		}

		bob := s.As(servetest.Principal(t, "bob", "admin"))
		for i, want := range []int{http.StatusOK, http.StatusConflict} {
			if status, resp := bob.REST("POST", fmt.Sprintf("/api/v1/approvals/%d/approve", i+1), "{}"); status != want {
				t.Errorf("request %d: got %d %v, want %d", i+1, status, resp, want)
			}
		}
		s.wantAllowed(0, `"api_key":"secret-new"`)
		s.wantAllowed(1, `"api_key":"secret-changed"`)
	})
}
