package audit_test

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestEveryAuditGetterIsRegisteredMethod(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		for _, op := range w.Conn.Operations() {
			if _, _, err := w.Conn.NewRequest(op.AuditGetter.Method); op.AuditGetter.Method != "" && err != nil {
				t.Errorf("the getter of %s: %v", op.Name, err)
			}
		}
	})
}

func TestChangesAreRecordedWithTheirDifference(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		for _, c := range [][2]string{
			{createPolicy, `"rate_limit":10`},
			{`PATCH policies/p1 {"rate_limit":20}`, "policy api /rate_limit: 10 > 20"},
			{`PUT policies/api/clients {"client_ids":["*"],"override_rate_limit":5}`, `"client_id":"*"`},
			{`PUT policies/api/clients {"client_ids":["*"],"override_rate_limit":6}`, "policy api * /override_rate_limit: 5 > 6"},
			{importEnvoy, "requests_per_unit: 5"},
			{`PUT session-policies/web {"max_sessions":3}`, "session-policy web /max_sessions"},
			{"PUT flags/shop/cart " + flag("off"), `"defaultVariant":"off"`},
			{"PUT flags/shop/cart " + flag("on"), `flag shop/default/cart /defaultVariant: "off" > "on"`},
			{"POST flags/shop/cart/kill {}", `/killed_variant:  > "off"`},
			{`PUT flag-webhooks/blog/chat {"url":"https://chat.example/in"}`, "https://chat.example/(hidden)"},
			{`PUT logout-receivers/chat {"url":"https://chat.example/in"}`, "https://chat.example/(hidden)"},
			{`PATCH queues/mail {"max_attempts":3}`, "max_attempts"},
			{"POST queues/mail/pause {}", "mail /paused:  > true"},
			{`PUT schedules/daily {"cron":"0 3 * * *","queue":"mail","type":"send"}`, "0 3 * * *"},
			{`POST link-domains {"name":"go.example"}`, `"name":"go.example"`},
			{`POST keys {"name":"ci","grants":["read"]}`, `"grants":["read:*:*"]`},
			{"DELETE keys/ci", "/revoked_at"},
			{`PUT audit/retention {"days":30}`, "/days: 365 > 30"},
		} {
			w.do(c[0])
			r := w.records(&pb.ListRecordsRequest{Who: "ann", PageSize: 7})[0]
			got := ""
			for _, d := range r.Differences {
				got += fmt.Sprintf("%s %s: %s > %s\n", d.Target, d.Path, d.Before, d.After)
			}

			if !strings.Contains(got, c[1]) || r.Outcome != "OK" || r.Principal != "key:ann" || r.Address == "" || r.Incomplete || !r.At.AsTime().Equal(time.Now()) {
				t.Errorf("%s: got %v, want a complete record with %s", c[0], r, c[1])
			}
		}

		if got := len(w.records(&pb.ListRecordsRequest{Who: "ann", PageSize: 7})); got != 18 {
			t.Errorf("got %d records, want 18", got)
		}
	})
}

func TestSubjectSearchWorksAfterRecovery(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.do("GET users/zoe/sessions")
		synctest.Wait()
		w.InitialTopology.Cluster.ID = clusterid.Recovered(w.InitialTopology.Cluster.ID, "plan")
		if got := w.records(&pb.ListRecordsRequest{Subject: "zoe"}); len(got) != 1 {
			t.Errorf("got %v, want the record from before the recovery", got)
		}
	})
}

func TestTrafficIsNotRecordedButSensitiveReadsAre(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.do(`POST sessions {"user_id":"zoe"}`, `POST ratelimit/check {"client_id":"zoe"}`, `POST queues/mail/tasks {"type":"send"}`,
			`POST policies:apply {"dry_run":true}`, "GET users/zoe/sessions", "GET users/max/sessions")
		if got := w.records(&pb.ListRecordsRequest{}); len(got) != 2 {
			t.Errorf("got %v, want two reads", got)
		}

		if got := w.records(&pb.ListRecordsRequest{Subject: "zoe"}); len(got) != 1 || got[0].Operation != "List" {
			t.Errorf("got %v, want one List", got)
		}
		if got := w.records(&pb.ListRecordsRequest{Area: "audit"}); len(got) != 2 {
			t.Errorf("got %v, want two reads of the log", got)
		}
	})
}

func TestExcessDenialsAreSummarized(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		for range 200 {
			w.expect(w.as("eve", "read"), "PERMISSION_DENIED", createPolicy)
		}

		time.Sleep(61 * time.Second)
		if got := w.records(&pb.ListRecordsRequest{Kind: "denial", Who: "eve"}); len(got) != 61 || got[0].Count != 140 {
			t.Errorf("got %d records, want 60 detailed records and a summary of 140 calls: %v", len(got), got)
		}
	})
}

func TestConfigChangeFailsIfAuditRecordCannotBeStored(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.writesLeft.Store(0)
		w.expect(w.ann, "UNAVAILABLE", createPolicy)
		w.expect(w.ann, "NOT_FOUND", "GET policies/api")
		w.writesLeft.Store(1) // the STARTED record is stored, but writing the outcome fails
		w.do(createPolicy)

		for _, want := range []string{"STARTED", "OK"} {
			if got := w.records(&pb.ListRecordsRequest{Who: "ann"}); len(got) != 1 || got[0].Outcome != want {
				t.Errorf("got %v, want one record with %s", got, want)
			}
			w.writesLeft.Store(unlimited)
		}
	})
}

func TestDataChangeRecordsAreBatched(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		for range 700 {
			w.do("DELETE users/zoe/sessions")
		}

		time.Sleep(61 * time.Second)
		if got := unlimited - w.writesLeft.Load(); got != 2 {
			t.Errorf("got %d writes to the catalog, want one for the detailed records and one for the summary", got)
		}

		if got := w.records(&pb.ListRecordsRequest{Kind: "data"}); len(got) != 601 || got[0].Count != 100 {
			t.Errorf("got %d records, want 600 detailed records and a summary of 100 calls", len(got))
		}
	})
}

func TestSessionRevocationWorksWithoutCatalogAndIsRecordedLater(t *testing.T) {
	const revokeUser = 7
	for transport, revoke := range map[string]func(*testCluster) bool{
		"REST": func(w *testCluster) bool {
			status, _ := w.ann.REST("DELETE", "/api/v1/users/zoe/sessions", "")
			return status == 200
		},
		"frame": func(w *testCluster) bool {
			request, _ := proto.Marshal(&sessionspb.RevokeUserRequest{UserId: "zoe"})
			ops := servetest.Packed(&corepb.Op{Type: sessions.TypeID, Method: revokeUser, Request: request})
			return w.ann.Frames(&corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: w.ShardForKey("zoe").ID, Seq: 1, Ops: ops})[0].Results[0].Code == 0
		},
	} {
		run(t, func(t *testing.T, w *testCluster) {
			validate := fmt.Sprintf(`POST sessions/validate {"token":%q}`, w.do(`POST sessions {"user_id":"zoe"}`)["token"])
			w.writesLeft.Store(0)
			if begin := time.Now(); !revoke(w) || w.do(validate)["valid"] == true || time.Since(begin) > 0 || w.writesLeft.Load() != 0 {
				t.Fatalf("%s: the session was not revoked at once and without the catalog", transport)
			}

			time.Sleep(5500 * time.Millisecond)
			w.writesLeft.Store(unlimited)
			if got := w.records(&pb.ListRecordsRequest{Subject: "zoe"}); len(got) != 1 || got[0].Outcome != "OK" {
				t.Errorf("%s: got %v, want one record with OK", transport, got)
			}
		})
	}
}

func TestFlagKillAndKeyRevocationWorkWithoutDataShards(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.do("PUT flags/shop/cart "+flag("on"), `POST keys {"name":"ci","grants":["read"]}`)
		for _, s := range w.Shards {
			s.Leaderless.Store(true)
		}

		begin := time.Now()
		w.do("POST flags/shop/cart/kill {}", "DELETE keys/ci")
		if got := len(w.records(&pb.ListRecordsRequest{Outcome: "OK"})); got != 4 || time.Since(begin) > 0 {
			t.Errorf("got %d records after %v, want 4 at once", got, time.Since(begin))
		}
	})
}

func TestFlagKillIsIdempotentWhileShardsAreDown(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.do("PUT flags/shop/cart " + flag("on"))
		for _, shardsDown := range []bool{true, false} {
			for _, s := range w.Shards {
				s.Leaderless.Store(shardsDown)
			}
			if status, got := w.ann.REST("POST", "/api/v1/flags/shop/cart/kill", "{}", "Idempotency-Key", "k"); status != 200 || got["revision"] != 2.0 {
				t.Errorf("shards down = %t: got %d %v, want the kill at revision 2", shardsDown, status, got)
			}
			w.do(`POST flags/shop/cart/kill {"lift":true}`)
		}
	})
}
