package console_test

import (
	"regexp"
	"slices"
	"testing"

	auditpb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/console/security/access"
)

var keySecret = regexp.MustCompile(`hfk_[0-9a-f]{64}`)

func TestKeyCreateRotateRevoke(t *testing.T) {
	run(t, func(_ *testing.T, c *site) {
		const owner = "<img src=x onerror=alert(1)>"
		ann := c.loggedIn("ann", "admin")
		whoami := func(shown *reply) *reply {
			return c.with("X-API-Key", keySecret.FindString(shown.body)).get("/api/v1/whoami")
		}
		form := ann.get("keys").submit("key-create", "name", "shop", "grants", "boss").status(400).has("unknown role", ">boss</textarea>")
		created := form.submit("key-create", "name", "shop", "grants", "write:*:shop/*\r\nread:flags", "owner", owner, "expires-in", "90d").
			has("holdfast key create shop --grant 'write:*:shop/*' --grant read:flags").submit("key-create", "_name", "shop").has("in 90 days", "none known")
		whoami(created).status(200)
		ann.get("keys?q=sh").golden("keys").lacks(owner, "hfk_")
		ann.get("search?q=sho").has("key?name=shop")

		plan := ann.get("key?name=shop").golden("key", `(<tr><td>\w+</td><td><code>shop/.*\n)+`).submit("key-rotate", "overlap", "0").has("end at once", "was last used")
		rotated := plan.submit("key-rotate", "_name", "shop")
		plan.submit("key-rotate", "_name", "shop").status(409)
		whoami(created).status(401)
		whoami(rotated).status(200)

		rotated.submit("key-revoke").submit("key-revoke", "_name", "shop").leadsTo("keys").has("holdfast key revoke shop")
		whoami(rotated).status(401)
		ann.get("key?name=shop").status(404)
		ann.get("audit?who=ann&operation=CreateKey&since=1d").has("read:flags:*", "holdfast audit export --who ann").lacks("RevokeKey", "hfk_", owner)
		ann.get("audit?until=1h").has("No record matches")
		ann.get("audit?since=yesterday").status(400)

		own := ann.get("key?name=ann").submit("key-rotate", "overlap", "0").has("You are logged in with this key")
		whoami(own.submit("key-rotate", "_name", "ann")).status(200)
	}, needLogin)
}

func TestProtectedChangeRequiresApprovalBySecondPerson(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		ann := c.loggedIn("ann", "admin")
		bob := c.loggedIn("bob", "admin:sessions")
		list := ann.get("protections").has("is protected").submit("protection-add", "kind", "session-policy", "pattern", "web").submit("protection-add")
		if _, err := sessionspb.NewSessionsClient(c.conn).PutPolicy(t.Context(), &sessionspb.PutSessionPolicyRequest{Type: "web", Burst: new(uint32(77))}); err == nil {
			t.Fatal("PutPolicy succeeded on a protected policy, want an error")
		}
		bob.get("keys").status(200).has("read:keys")
		bob.get("approvals?state=pending").has("approval?id=1")
		bob.get("approval?id=1").golden("approval")
		bob.post("approval-approve", "id", "1", "reason", "as agreed").has("Request 1 was applied", "holdfast approval approve 1 --reason 'as agreed'")
		ann.get("audit?operation=PutPolicy&outcome=OK").has("approved by bob", "3000", "77")

		list.submit("protection-remove").has("Nothing has changed yet").clickOn("Show pending requests").has("approval?id=2").lacks("approval?id=1")
		ann.post("approval-approve", "id", "2").status(403)
		ann.get("approval?id=2").lacks("approval-approve").submit("approval-reject").has("Request 2 was rejected")
		ann.get("audit-retention").submit("audit-retain", "days", "30").submit("audit-retain", "_name", "audit").has("Records are kept for 30 days")
	}, needLogin)
}

func TestAccessActionsAreDeniedAndAuditedForReader(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		viewer := c.loggedIn("vera", "read")
		c.loggedIn("audit", "read") // creates a key named "audit", so that _name=audit confirms both key and audit actions

		for _, path := range []string{"keys", "key?name=audit", "protections", "audit-retention"} {
			if body := viewer.get(path).status(200).main(); hiddenInput.MatchString(body) {
				t.Errorf("%s offers a form to a viewer:\n%s", path, body)
			}
		}

		var recorded []string
		for _, a := range access.Section().Actions {
			viewer.post(a.Path, "name", "audit", "grants", "read", "id", "1", "days", "7", "_confirmed", "1", "_name", "audit").status(403)
			list := must(auditpb.NewAuditClient(c.conn).ListRecords(t.Context(), &auditpb.ListRecordsRequest{Kind: "denial", Who: "vera"})).Records
			if len(list) == 0 || slices.Contains(recorded, list[0].Operation) {
				t.Fatalf("%s wrote no audit record for the denial: %v", a.Path, list)
			}
			recorded = append(recorded, list[0].Operation)
		}
	}, needLogin)
}
