package catalog

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

func TestPolicyIDHasOneSpelling(t *testing.T) {
	for _, n := range []uint32{1, 9, 10, math.MaxUint32} {
		if got, ok := ParsePolicyID(PolicyID(n)); !ok || got != n {
			t.Errorf("%s: %d %t", PolicyID(n), got, ok)
		}
	}

	// Each policy has exactly one id. Other spellings of its number are not valid.
	for _, id := range []string{"", "p", "p0", "p01", "p+1", "p-1", "p 1", "1", "P1", "p4294967296", "p1x", "pp1"} {
		if n, ok := ParsePolicyID(id); ok {
			t.Errorf("%q is parsed as the id of policy %d", id, n)
		}
	}
}

func TestCreateAndUpdatePolicies(t *testing.T) {
	c := setUp(t, 1)
	created := c.create("a")
	want := samplePolicy("a")
	want.Number = 1
	want.Revision = 1
	want.Created = c.Now
	want.Updated = c.Now
	equal(t, "created", created, want)
	mustReject(c, OpCreatePolicy, PolicyEdit{Policy: samplePolicy("a")}, fsm.Conflict)
	b := c.create("b")
	equal(t, "number of the second", b.Number, 2)

	c.Now += 5
	edit := created
	edit.Rate, edit.Created, edit.Updated, edit.Revision = 7, 1, 2, 99 // of these fields, the update must change only Rate
	want.Rate = 7
	want.Revision = 2
	want.Updated = c.Now
	equal(t, "updated", mustApply[Policy](c, OpUpdatePolicy, PolicyEdit{Policy: edit}), want)
	for _, name := range []string{"a", "p1"} {
		equal(t, "by "+name, query[Policy](c, OpGetPolicy, PolicyRef{Policy: name}), want)
	}
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: edit, Expected: 1}, fsm.Conflict)
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: edit, Expected: 3}, fsm.Conflict)
	equal(t, "revision", mustApply[Policy](c, OpUpdatePolicy, PolicyEdit{Policy: edit, Expected: 2}).Revision, 3)
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: Policy{Number: 3, Name: "c"}}, fsm.NotFound)
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: Policy{Name: "c"}}, fsm.NotFound)

	edit.Name = "b"
	mustReject(c, OpUpdatePolicy, PolicyEdit{Policy: edit}, fsm.Conflict)
	edit.Name = "c"
	mustApply[Policy](c, OpUpdatePolicy, PolicyEdit{Policy: edit})
	if r := c.Query(Call(OpGetPolicy, PolicyRef{Policy: "a"})); r.Code != fsm.NotFound {
		t.Errorf("by its old name: %v %s", r.Code, r.Body)
	}
	equal(t, "policy that takes the free name", c.create("a").Number, 3)
	c.Check()
}

func TestDeletePolicyRemovesItsAssignments(t *testing.T) {
	c := setUp(t, 1)
	first := c.create("a")
	second := c.create("b")
	c.assignMany("a", []string{"x", "y", Everyone})
	c.assignMany("b", []string{"x"})
	mustReject(c, OpDeletePolicy, PolicyRef{Policy: "p9"}, fsm.NotFound)
	mustReject(c, OpDeletePolicy, PolicyRef{Policy: "nobody"}, fsm.NotFound)
	_, before, _ := c.changes(0)
	mustApply[Empty](c, OpDeletePolicy, PolicyRef{Policy: "a", Actor: "me"})
	equal(t, "remaining assignments of x", c.assignments("x"), []Assignment{{Policy: second.Number, Client: "x"}})
	equal(t, "remaining assignments of y", c.assignments("y"), []Assignment(nil))
	list, _, err := c.changes(before)
	if err != nil {
		t.Fatal(err)
	}
	equal(t, "changes", list, []Change{
		{Revision: before + 1, Client: Everyone}, {Revision: before + 2, Client: "x"},
		{Revision: before + 3, Client: "y"}, {Revision: before + 4, Policy: 1},
	})
	mustReject(c, OpDeletePolicy, PolicyRef{Policy: "a"}, fsm.NotFound)
	mustReject(c, OpAssign, Assign{Policy: "p1", Clients: []string{"x"}}, fsm.NotFound)

	// The history of a deleted policy is kept, and its number is not reused.
	audit := query[[]AuditEntry](c, OpHistory, PolicyRef{Policy: first.ID()})
	equal(t, "latest entry", audit[0].Action+" by "+audit[0].Actor, "delete by me")
	equal(t, "revision of the deletion", audit[0].Revision, 2)
	equal(t, "lines", len(audit), 3)
	mustApply[Empty](c, OpDeletePolicy, PolicyRef{Policy: "p2"})
	equal(t, "number of the next", c.create("a").Number, 3)
	if r := c.Query(Call(OpHistory, PolicyRef{Policy: "b"})); r.Code != fsm.NotFound {
		t.Errorf("history by the name of a deleted policy: got %v, want NotFound", r.Code)
	}
	c.Check()
}

func TestPolicyWithTooManyClientsCannotBeDeleted(t *testing.T) {
	c := setUp(t, 1)
	c.OpenOnce = true
	c.create("a")

	clients := manyClients(maxAssignmentsOnDelete + 1)
	c.assignMany("a", clients)
	mustReject(c, OpDeletePolicy, PolicyRef{Policy: "a"}, fsm.Conflict)
	mustApply[uint32](c, OpUnassign, Assign{Policy: "a", Clients: clients[:1]})
	mustApply[Empty](c, OpDeletePolicy, PolicyRef{Policy: "a"})
	equal(t, "the last one's", c.assignments(clients[maxAssignmentsOnDelete]), []Assignment(nil))
	c.Check()
}

func TestPolicyHistoryKeepsTheLatestEntries(t *testing.T) {
	c := setUp(t, 1)
	c.OpenOnce = true
	p := c.create("a")
	other := c.create("b")

	for i := range MaxAuditEntries + 50 {
		p.Rate = uint32(i + 1)
		mustApply[Policy](c, OpUpdatePolicy, PolicyEdit{Policy: p, Actor: "tester"})
		if i == MaxAuditEntries-2 { // with the entry for the creation, the history is now full
			equal(t, "the oldest when full", auditHistory(c, "a")[MaxAuditEntries-1].Action, "create")
		}
	}

	audit := auditHistory(c, "a")
	equal(t, "lines", len(audit), MaxAuditEntries)

	for i := range audit {
		if want := uint32(MaxAuditEntries + 51 - i); audit[i].Revision != want || audit[i].Policy.Rate != want-1 {
			t.Fatalf("audit entry %d: %+v", i, audit[i])
		}
	}

	equal(t, "lines of the other", len(auditHistory(c, other.ID())), 1)
}

func auditHistory(c *testCatalog, policy string) []AuditEntry {
	c.T.Helper()
	return query[[]AuditEntry](c, OpHistory, PolicyRef{Policy: policy})
}

// oddClients are ids that are prefixes of others or contain bytes that have a special meaning in stored keys.
var oddClients = []string{
	"a", "a\x01", "ab", "a\x01b", "\x01", "\x7f", "é", "\U0010ffff", "*a", "**", " ", "a ", "<&>\u2028", `"\`, "a\x00\x01",
}

func TestAssignAndUnassign(t *testing.T) {
	c := setUp(t, 1)
	c.create("a")
	c.create("b")
	for i, client := range oddClients {
		req := Assign{
			Policy: "a", Clients: []string{client}, Rate: uint32(i + 1), Priority: ptr(int32(-i)), From: fsm.Time(i), To: fsm.Time(i + 100),
		}
		equal(t, "assigned", mustApply[uint32](c, OpAssign, req), 1)
	}
	mustApply[uint32](c, OpAssign, Assign{Policy: "p2", Clients: []string{"a"}})
	for i, client := range oddClients[:len(oddClients)-1] {
		list := c.assignments(client)
		if client == "a" {
			equal(t, "the second of a", list[1], Assignment{Policy: 2, Client: "a"})
			list = list[:1]
		}

		if len(list) != 1 || list[0].Client != client || list[0].Rate != uint32(i+1) || *list[0].Priority != int32(-i) ||
			list[0].From != fsm.Time(i) || list[0].To != fsm.Time(i+100) {
			t.Errorf("assignments of %q: %+v", client, list)
		}
	}
	c.Check()
	got := clientIDs(query[Clients](c, OpListClients, Page{Policy: "a", Size: 100}).List)
	equal(t, "clients of a", got, slices.Sorted(slices.Values(oddClients)))

	// Assigning a client again replaces its assignment. Unassigning clients that are not assigned is not an error.
	mustApply[uint32](c, OpAssign, Assign{Policy: "a", Clients: []string{"a"}, Rate: 3})
	equal(t, "assigned again", c.assignments("a")[0], Assignment{Policy: 1, Client: "a", Rate: 3})
	equal(t, "unassigned", mustApply[uint32](c, OpUnassign, Assign{Policy: "a", Clients: []string{"a", "nobody", "ab"}}), 2)
	equal(t, "remaining assignments of a", c.assignments("a"), []Assignment{{Policy: 2, Client: "a"}})
	equal(t, "neighbour of a", len(c.assignments("a\x01")), 1)
	equal(t, "audit entry", auditHistory(c, "a")[0].Detail, "a and 1 more")
	c.Check()
}

// A client that is listed twice in a command counts once.
func TestDuplicateClientsInACommandCountOnce(t *testing.T) {
	c := setUp(t, 1)
	c.create("a")
	_, before, _ := c.changes(0)
	twice := Assign{Policy: "a", Clients: []string{"x", "y", "x"}}
	equal(t, "assigned", mustApply[uint32](c, OpAssign, twice), 2)
	equal(t, "unassigned", mustApply[uint32](c, OpUnassign, twice), 2)
	equal(t, "unassigned again", mustApply[uint32](c, OpUnassign, twice), 0)

	_, after, _ := c.changes(0)
	equal(t, "changes", after-before, 4)

	var details []string
	for _, a := range auditHistory(c, "a") {
		details = append(details, a.Action+" "+a.Detail)
	}

	equal(t, "history", details, []string{"unassign no clients", "unassign x and 1 more", "assign x and 1 more", "create "})
}

func clientIDs(list []Assignment) (ids []string) {
	for _, a := range list {
		ids = append(ids, a.Client)
	}
	return ids
}

func TestAssignmentPriorityOverridesPolicyPriority(t *testing.T) {
	p := Policy{Priority: 5}
	equal(t, "own", (&Assignment{Priority: ptr(int32(0))}).EffectivePriority(&p), 0)
	equal(t, "the policy's", (&Assignment{}).EffectivePriority(&p), 5)
}

func TestDomainsAndTheirHistory(t *testing.T) {
	c := setUp(t, 1)
	equal(t, "entries in an empty history", len(query[[]AuditEntry](c, OpHistory, PolicyRef{Policy: DomainHistory})), 0)
	mustApply[Empty](c, OpPutDomain, Domain{Name: "b", YAML: "1"})
	mustApply[Empty](c, OpPutDomain, Domain{Name: "a", YAML: "2"})
	mustApply[Empty](c, OpPutDomain, Domain{Name: "b", YAML: "3", Actor: "alice", Updated: 7})

	a := Domain{Name: "a", YAML: "2", Updated: c.Now}
	equal(t, "domains", read(c, allDomains), []Domain{a, {Name: "b", YAML: "3", Actor: "alice", Updated: c.Now}})
	mustApply[Empty](c, OpPutDomain, Domain{Name: "b", Actor: "bob"})
	mustApply[Empty](c, OpPutDomain, Domain{Name: "never"})
	equal(t, "domains", read(c, allDomains), []Domain{a})

	var lines []string
	for _, a := range query[[]AuditEntry](c, OpHistory, PolicyRef{Policy: DomainHistory}) {
		lines = append(lines, fmt.Sprintf("%s %s by %q", a.Action, a.Detail, a.Actor))
	}

	equal(t, "history", lines, []string{`delete never by ""`, `delete b by "bob"`, `import b by "alice"`, `import a by ""`, `import b by ""`})
	list, revision, _ := c.changes(3)
	equal(t, "changes", list, []Change{{Revision: 4, Domain: "b"}, {Revision: 5, Domain: "never"}})
	equal(t, "revision", revision, 5)
}

// Pages of any size must return each record once, in order.
func TestPagesReturnEachRecordOnce(t *testing.T) {
	c := setUp(t, 1)
	var names []string
	for i := range 300 { // so that numbers need more than one byte
		names = append(names, c.create(fmt.Sprintf("policy-%d", i)).Name)
	}

	clients := append(manyClients(20), oddClients...)
	c.assignMany("p7", clients)
	c.assignMany("p6", []string{"other"})
	c.assignMany("p8", []string{"other"})
	slices.Sort(clients)

	for _, size := range []int{-1, 0, 1, 2, 7, 34, 35, 36, 299, 300, 301, MaxPage + 1} {
		var gotNames, gotClients []string
		for after, more := "", true; more; {
			page := query[Policies](c, OpListPolicies, Page{After: after, Size: size})
			for _, p := range page.List {
				gotNames, after = append(gotNames, p.Name), p.ID()
			}

			more = page.More
			if len(page.List) > max(size, 1) || (more && len(page.List) != max(size, 1)) {
				t.Fatalf("a page of size %d has %d policies", size, len(page.List))
			}
		}

		equal(t, fmt.Sprintf("policies in pages of %d", size), gotNames, names)
		for after, more := "", true; more; {
			page := query[Clients](c, OpListClients, Page{Policy: "p7", After: after, Size: size})
			for _, a := range page.List {
				gotClients = append(gotClients, a.Client)
				after = a.Client
			}
			more = page.More
		}
		equal(t, fmt.Sprintf("clients in pages of %d", size), gotClients, clients)
	}

	if r := c.Query(Call(OpListClients, Page{Policy: "p301", Size: 1})); r.Code != fsm.NotFound {
		t.Errorf("clients of an unknown policy: got %v, want NotFound", r.Code)
	}

	after := query[Policies](c, OpListPolicies, Page{After: PolicyID(math.MaxUint32), Size: 10})
	equal(t, "policies after the last possible", len(after.List), 0)
}

func TestPagesHaveAtMostMaxPageRecords(t *testing.T) {
	c := setUp(t, 1)
	c.OpenOnce = true
	c.create("a")
	c.assignMany("a", manyClients(MaxPage+1))

	page := query[Clients](c, OpListClients, Page{Policy: "a", Size: MaxPage + 1})
	if len(page.List) != MaxPage || !page.More {
		t.Errorf("got %d clients, more: %t; want %d and more", len(page.List), page.More, MaxPage)
	}
}

func TestHistoryOfUnknownPolicyIsNotFound(t *testing.T) {
	c := setUp(t, 1)
	c.create("a")

	for _, id := range []string{"p2", "b", "", PolicyID(math.MaxUint32), PolicyID(sessionHistoryNumber)} {
		if r := c.Query(Call(OpHistory, PolicyRef{Policy: id})); r.Code != fsm.NotFound {
			t.Errorf("history of %q: got %v, want NotFound", id, r.Code)
		}
	}
}

// allDomains returns all domains, ordered by name.
func allDomains(r kv.Reader) ([]Domain, error) {
	var list []Domain
	err := DomainsAfter(r, "", func(d Domain) bool {
		list = append(list, d)
		return true
	})
	return list, err
}
