package catalog

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func sampleSessionPolicy(name string) SessionPolicy {
	return SessionPolicy{
		Type: name, Idle: 1000, Absolute: 5000, Refresh: 9000, Sessions: 5, OnLimit: "evict_oldest", IPBinding: "none", OnNetwork: "flag",
		OnDevice: "step_up", OnBurst: "flag", Burst: 100,
	}
}

func TestSessionPolicyUpdateChecksExpectedRevision(t *testing.T) {
	steps := []struct {
		name     string
		policy   string
		expected uint32 // Revision in the request
		code     fsm.Code
		revision uint32 // revision after the change
	}{
		{"change before the first", "web", 1, fsm.Conflict, 0},
		{"first", "web", 0, fsm.OK, 1},
		{"current revision", "web", 1, fsm.OK, 2},
		{"previous revision", "web", 1, fsm.Conflict, 0},
		{"future revision", "web", 3, fsm.Conflict, 0},
		{"any revision", "web", 0, fsm.OK, 3},
		{"another type", "api", 0, fsm.OK, 1},
		{"another type with the revision of the first", "api", 3, fsm.Conflict, 0},
		{"type with the same prefix", "webhook", 0, fsm.OK, 1},
	}

	c := setUp(t, 1)
	equal(t, "policies before the first", len(read(c, SessionPolicies)), 0)
	stored := make(map[string]SessionPolicy)

	var feed []Change
	var history []AuditEntry // newest first
	for i, step := range steps {
		c.Now += 5
		req := sampleSessionPolicy(step.policy)
		req.Sessions, req.Actor, req.Revision = uint32(i+1), fmt.Sprint("actor ", i), step.expected

		req.Updated = 7 // ignored: the state machine sets it
		if step.code != fsm.OK {
			mustReject(c, OpPutSessionPolicy, req, step.code)
		} else {
			got := mustApply[SessionPolicy](c, OpPutSessionPolicy, req)
			req.Updated = c.Now
			req.Revision = step.revision
			equal(t, step.name, got, req)
			stored[step.policy] = req
			feed = append(feed, Change{Revision: uint64(len(feed) + 1), Sessions: step.policy})
			history = append([]AuditEntry{{At: c.Now, Actor: req.Actor, Action: "update", Detail: step.policy}}, history...)
		}

		list, revision, err := c.changes(0)
		if err != nil {
			t.Fatal(err)
		}

		equal(t, step.name+": changes", list, feed)
		equal(t, step.name+": revision", revision, len(feed))
		equal(t, step.name+": history", auditHistory(c, SessionPolicyHistory), history)
	}

	equal(t, "all of them, by type", read(c, SessionPolicies), []SessionPolicy{stored["api"], stored["web"], stored["webhook"]})
	c.Check()
}

// Session policies have their own history, separate from those of rate-limit policies and Envoy domains.
func TestSessionPoliciesHaveTheirOwnHistory(t *testing.T) {
	c := setUp(t, 1)
	equal(t, "entries in an empty history", len(auditHistory(c, SessionPolicyHistory)), 0)
	p := c.create("web") // a rate-limit policy of the same name
	mustApply[Empty](c, OpPutDomain, Domain{Name: "web", YAML: "1"})
	equal(t, "entries of others", len(auditHistory(c, SessionPolicyHistory)), 0)
	mustApply[SessionPolicy](c, OpPutSessionPolicy, sampleSessionPolicy("web"))

	for of, want := range map[string]int{SessionPolicyHistory: 1, DomainHistory: 1, p.ID(): 1} {
		equal(t, "entries of "+of, len(auditHistory(c, of)), want)
	}

	if r := c.Query(Call(OpHistory, PolicyRef{Policy: PolicyID(sessionHistoryNumber)})); r.Code != fsm.NotFound {
		t.Errorf("history by its internal number: got %v, want NotFound", r.Code)
	}
}

func TestSessionPoliciesNeedACluster(t *testing.T) {
	mustReject(newTestCatalog(t), OpPutSessionPolicy, sampleSessionPolicy("web"), fsm.NotFound)
}
