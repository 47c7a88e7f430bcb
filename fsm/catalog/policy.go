package catalog

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Policy is a rate-limit policy. The fields are documented in holdfast.v1.Policy. They are validated before a command
// is proposed. The state machine only checks what depends on the state: names, revisions and numbers.
type Policy struct {
	Number        uint32
	Name          string
	Algorithm     string
	Rate          uint32
	WindowMS      fsm.Millis
	Burst         uint32 `json:",omitempty"` // 0 for the algorithm's default
	BurstGiven    bool   `json:",omitempty"` // true if a user set Burst explicitly
	Active        bool
	Shadow        bool   `json:",omitempty"`
	Rollout       uint32 // percent
	Priority      int32  `json:",omitempty"`
	Scope         string
	Resource      string `json:",omitempty"`
	Calendar      string `json:",omitempty"`
	TimeZone      string `json:",omitempty"` // the time zone of Calendar; UTC if empty
	OnUnavailable string
	Description   string `json:",omitempty"`
	Created       fsm.Time
	Updated       fsm.Time
	Revision      uint32
}

// ID returns the policy's id in the API.
func (p *Policy) ID() string { return PolicyID(p.Number) }

// PolicyID returns the id of the policy with the given number.
func PolicyID(number uint32) string { return "p" + strconv.FormatUint(uint64(number), 10) }

// ParsePolicyID returns the number of the policy with the given id.
func ParsePolicyID(id string) (uint32, bool) {
	digits, ok := strings.CutPrefix(id, "p")
	if !ok || digits == "" || digits[0] == '0' || digits[0] == '+' {
		return 0, false
	}
	n, err := strconv.ParseUint(digits, 10, 32)
	return uint32(n), err == nil
}

// Everyone is the client id of assignments that apply to all clients.
const Everyone = "*"

// Assignment applies a policy to a client.
type Assignment struct {
	Policy   uint32
	Client   string
	Rate     uint32   `json:",omitempty"` // replaces the policy's rate unless 0
	Priority *int32   `json:",omitempty"` // replaces the policy's priority unless nil
	From     fsm.Time `json:",omitempty"`
	To       fsm.Time `json:",omitempty"` // end of the assignment, or 0 for none

	Burst     uint32 `json:",omitempty"` // replaces the policy's burst unless 0
	Blocked   bool   `json:",omitempty"` // the policy denies all requests of the client
	Unlimited bool   `json:",omitempty"` // the policy does not limit the client

	// Field is the field of a check that Client is compared with, such as "client" or "api_key". It is empty for Everyone and in
	// assignments from below FieldsLevel, which are compared with the client and with every value that the policy counts by.
	Field string `json:",omitempty"`
}

// Change identifies a record that has changed. Changes are numbered from 1 and kept in a ring buffer, which serves as a
// change feed: readers follow it to update their cached records incrementally.
type Change struct {
	Revision uint64
	Policy   uint32 `json:",omitempty"` // number of the policy
	Client   string `json:",omitempty"` // client whose assignments changed
	Domain   string `json:",omitempty"` // name of the domain
	Sessions string `json:",omitempty"` // session type whose policy changed
}

// MaxChanges is the size of the ring buffer of changes. A reader that is further behind must reload all records.
const MaxChanges = 16_384

// MaxAuditEntries is the number of audit entries that are kept for each policy.
const MaxAuditEntries = 1000

// DomainHistory is passed instead of a policy id to query the audit history that all Envoy domains share. No policy can
// have this name.
const DomainHistory = "@domains"

// domainHistoryNumber is the number under which the audit history of Envoy domains is stored. It cannot collide with a policy's
// number, because those start at 1.
const domainHistoryNumber = 0

// AuditEntry is an entry in the history of a policy, of all domains, or of all session policies.
type AuditEntry struct {
	At       fsm.Time
	Actor    string
	Action   string // create, update, delete, assign or unassign; for domains import or delete
	Revision uint32
	Policy   *Policy `json:",omitempty"` // the policy after the change
	Detail   string  `json:",omitempty"`
	Field    string  `json:",omitempty"` // Assignment.Field of the client that Detail names
}

// edit tracks one command that changes policies, assignments, domains or session policies. The command calls beginEdit,
// then recordChange for each modified record, and finally finish, which writes a single audit entry.
type edit struct {
	tx      *fsm.Tx
	cluster Cluster
}

func beginEdit(tx *fsm.Tx) (*edit, error) {
	c, err := cluster(tx)
	return &edit{tx: tx, cluster: c}, err
}

// recordChange appends ch to the change feed under the next revision.
func (e *edit) recordChange(ch Change) {
	e.cluster.Revision++
	ch.Revision = e.cluster.Revision
	set(e.tx, numberedKey(prefixChange, uint32(e.cluster.Revision%MaxChanges)), ch)
}

// finish stores the cluster record and appends the audit entry a to the history of policy n. It drops the oldest entry if
// the history would exceed MaxAuditEntries.
func (e *edit) finish(n uint32, a AuditEntry) error {
	set(e.tx, []byte(keyCluster), e.cluster)
	a.At = e.tx.Now()
	first, last, err := HistoryRange(e.tx, n)
	if err != nil {
		return err
	}

	set(e.tx, binary.BigEndian.AppendUint32(numberedKey(prefixHistory, n), last+1), a)
	if first > 0 && last+1-first >= MaxAuditEntries {
		e.tx.Delete(binary.BigEndian.AppendUint32(numberedKey(prefixHistory, n), first))
	}
	return nil
}

// HistoryRange returns the numbers of the first and last entry in the history of policy n.
func HistoryRange(r kv.Reader, n uint32) (first, last uint32, _ error) {
	prefix := numberedKey(prefixHistory, n)
	it, err := r.Iter(prefix, numberedKey(prefixHistory, n+1))
	if err != nil {
		return 0, 0, fmt.Errorf("read history: %w", err)
	}
	defer it.Close()

	for it.Next() {
		last = binary.BigEndian.Uint32(it.Key()[len(prefix):])
		if first == 0 {
			first = last
		}
	}

	if err := it.Err(); err != nil {
		return 0, 0, fmt.Errorf("read history: %w", err)
	}
	return first, last, nil
}

// Rank contains the fields of a policy that determine which other policies it overrides.
type Rank struct {
	Scope, Resource string
	Priority        int32
	Active, Shadow  bool
}

// Rank returns the rank of the policy.
func (p *Policy) Rank() Rank { return Rank{p.Scope, p.Resource, p.Priority, p.Active, p.Shadow} }

func errConcurrent(p *Policy) error {
	return fsm.Errorf(fsm.Conflict, "policy %s or its assignments were changed at the same time: try again", p.ID())
}

func (e *edit) putPolicy(p Policy) {
	set(e.tx, numberedKey(prefixPolicy, p.Number), p)
	e.recordChange(Change{Policy: p.Number})
}

// PolicyEdit is the request to create or update a policy. The state machine sets Number, Created, Updated and Revision.
type PolicyEdit struct {
	Policy Policy
	// Expected is the revision that the client last read (compare-and-swap), or 0 to update unconditionally.
	Expected uint32 `json:",omitempty"`
	Actor    string
	// ExpectedHistory, if not nil, makes the update fail with a conflict unless it equals the number of the last entry in the
	// policy's audit history. Unlike Expected, it also detects changed assignments.
	ExpectedHistory *uint32 `json:",omitempty"`
}

// FindPolicy returns the policy with the given id or name. r is a view of the catalog's keys.
func FindPolicy(r kv.Reader, idOrName string) (Policy, error) {
	if n, ok := ParsePolicyID(idOrName); ok {
		p, found, err := get[Policy](r, numberedKey(prefixPolicy, n))
		if err != nil || found {
			return p, err
		}
	}

	n, found, err := get[uint32](r, []byte(prefixName+idOrName))
	if err != nil {
		return Policy{}, err
	}

	if found {
		if p, found, err := get[Policy](r, numberedKey(prefixPolicy, n)); err != nil || found {
			return p, err
		}
	}
	return Policy{}, fsm.Errorf(fsm.NotFound, "no policy %+q", idOrName)
}

// checkName returns a conflict if name belongs to a policy other than the one with the given number.
func (e *edit) checkName(name string, number uint32) error {
	owner, taken, err := get[uint32](e.tx, []byte(prefixName+name))
	if err != nil {
		return err
	}
	if taken && owner != number {
		return fsm.Errorf(fsm.Conflict, "the name %+q belongs to policy %s", name, PolicyID(owner))
	}
	return nil
}

func createPolicy(tx *fsm.Tx, req *Body[PolicyEdit]) (Body[Policy], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[Policy]{}, err
	}

	p := req.V.Policy
	if err := e.checkName(p.Name, 0); err != nil {
		return Body[Policy]{}, err
	}

	if err := addToTotal(tx, List{}, 1); err != nil {
		return Body[Policy]{}, err
	}

	e.cluster.Policies++
	p.Number, p.Revision, p.Created, p.Updated = e.cluster.Policies, 1, tx.Now(), tx.Now()
	set(tx, []byte(prefixName+p.Name), p.Number)
	e.putPolicy(p)
	return Body[Policy]{p}, e.finish(p.Number, AuditEntry{Actor: req.V.Actor, Action: "create", Revision: 1, Policy: &p})
}

func updatePolicy(tx *fsm.Tx, req *Body[PolicyEdit]) (Body[Policy], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[Policy]{}, err
	}

	p := req.V.Policy
	old, found, err := get[Policy](tx, numberedKey(prefixPolicy, p.Number))
	if err != nil {
		return Body[Policy]{}, err
	}
	if !found {
		return Body[Policy]{}, fsm.Errorf(fsm.NotFound, "no policy %s", p.ID())
	}
	if req.V.Expected != 0 && req.V.Expected != old.Revision {
		return Body[Policy]{}, fsm.Errorf(fsm.Conflict, "policy %s is at revision %d, not %d: read it again", p.ID(), old.Revision, req.V.Expected)
	}

	if want := req.V.ExpectedHistory; want != nil {
		if _, last, err := HistoryRange(tx, p.Number); err != nil {
			return Body[Policy]{}, err
		} else if last != *want {
			return Body[Policy]{}, errConcurrent(&p)
		}
	}

	if err := e.checkName(p.Name, p.Number); err != nil {
		return Body[Policy]{}, err
	}

	if tx.Level() >= FieldsLevel && old.countsByIP() && !p.countsByIP() {
		if err := e.markNetworks(&old); err != nil {
			return Body[Policy]{}, err
		}
	}

	p.Revision, p.Created, p.Updated = old.Revision+1, old.Created, tx.Now()
	if p.Name != old.Name {
		tx.Delete([]byte(prefixName + old.Name))
		set(tx, []byte(prefixName+p.Name), p.Number)
	}

	e.putPolicy(p)
	return Body[Policy]{p}, e.finish(p.Number, AuditEntry{Actor: req.V.Actor, Action: "update", Revision: p.Revision, Policy: &p})
}

// PolicyRef identifies a policy by id or name.
type PolicyRef struct {
	Policy string
	Actor  string
}

// maxAssignmentsOnDelete is the maximum number of assignments that a policy may have when it is deleted.
const maxAssignmentsOnDelete = 10_000

func deletePolicy(tx *fsm.Tx, req *Body[PolicyRef]) (Body[Empty], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[Empty]{}, err
	}

	p, err := FindPolicy(tx, req.V.Policy)
	if err != nil {
		return Body[Empty]{}, err
	}

	clients, more, err := ClientsOf(tx, p.Number, "", maxAssignmentsOnDelete)
	if err != nil {
		return Body[Empty]{}, err
	}
	if more {
		return Body[Empty]{}, fsm.Errorf(fsm.Conflict, "policy %s has more than %d clients: unassign them first, or set active to false", p.ID(), maxAssignmentsOnDelete)
	}
	if err := addToTotal(tx, List{}, -1); err != nil {
		return Body[Empty]{}, err
	}
	if err := addToTotal(tx, List{ClientsOf: p.Number}, -len(clients)); err != nil {
		return Body[Empty]{}, err
	}

	for _, client := range clients {
		e.removeAssignment(p.Number, client)
	}

	tx.Delete(numberedKey(prefixPolicy, p.Number))
	tx.Delete([]byte(prefixName + p.Name))
	e.recordChange(Change{Policy: p.Number})
	return Body[Empty]{}, e.finish(p.Number, AuditEntry{Actor: req.V.Actor, Action: "delete", Revision: p.Revision + 1, Policy: &p})
}

// Domain is the configuration of a domain of Envoy's rate limit service, in that service's YAML format. OpPutDomain with
// an empty YAML field deletes the domain.
type Domain struct {
	Name    string
	YAML    string
	Actor   string   `json:",omitempty"` // user who imported it
	Updated fsm.Time `json:",omitempty"` // set by the state machine
}

func putDomain(tx *fsm.Tx, req *Body[Domain]) (Body[Empty], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[Empty]{}, err
	}

	_, found, err := get[Domain](tx, []byte(prefixDomain+req.V.Name))
	switch {
	case err != nil:
	case found && req.V.YAML == "":
		err = addToTotal(tx, List{Domains: true}, -1)
	case !found && req.V.YAML != "":
		err = addToTotal(tx, List{Domains: true}, 1)
	}
	if err != nil {
		return Body[Empty]{}, err
	}

	action := "import"
	if req.V.YAML == "" {
		action = "delete"
		tx.Delete([]byte(prefixDomain + req.V.Name))
	} else {
		req.V.Updated = tx.Now()
		set(tx, []byte(prefixDomain+req.V.Name), req.V)
	}

	e.recordChange(Change{Domain: req.V.Name})
	return Body[Empty]{}, e.finish(domainHistoryNumber, AuditEntry{Actor: req.V.Actor, Action: action, Detail: req.V.Name})
}

// check implements fsm.Type.Check. It verifies that the client index matches the assignments, and that the name index
// matches the policies.
func check(r kv.Reader, now fsm.Time) error {
	v := fsm.ViewOf(r, TypeID, now)
	var violation error
	indexKeys := 0 // expected number of keys in the client and name indexes
	err := each(v, []byte(prefixAssignment), prefixEnd([]byte(prefixAssignment)), func(key []byte, a Assignment) bool {
		indexKeys++
		_, indexed, err := get[Empty](v, clientKey(a.Policy, a.Client))
		_, policyExists, err2 := get[Policy](v, numberedKey(prefixPolicy, a.Policy))
		if violation = errors.Join(err, err2); violation == nil && (!indexed || !policyExists || !bytes.Equal(key, assignmentKey(a.Client, a.Policy))) {
			violation = fmt.Errorf("catalog: assignment of %+q to %s: key %+q, client listed: %t, policy exists: %t", a.Client, PolicyID(a.Policy), key, indexed, policyExists)
		}
		return violation == nil
	})
	if err = errors.Join(err, violation); err != nil {
		return err
	}

	if err := each(v, []byte(prefixPolicy), prefixEnd([]byte(prefixPolicy)), func(_ []byte, p Policy) bool {
		indexKeys++
		owner, found, err := get[uint32](v, []byte(prefixName+p.Name))
		if violation = err; err == nil && (!found || owner != p.Number) {
			violation = fmt.Errorf("catalog: the name %+q of policy %s is stored for %s", p.Name, p.ID(), PolicyID(owner))
		}
		return violation == nil
	}); err != nil || violation != nil {
		return errors.Join(err, violation)
	}

	// Every record has its index key, so any further index key is an orphan.
	for _, prefix := range []string{prefixClients, prefixName} {
		n, err := countKeys(v, []byte(prefix), prefixEnd([]byte(prefix)))
		if err != nil {
			return err
		}
		indexKeys -= n
	}

	if indexKeys != 0 {
		return fmt.Errorf("catalog: %d assignments and policies are missing in the index of clients and names", indexKeys)
	}
	return nil
}

// EffectivePriority returns the priority of an assignment to policy p.
func (a *Assignment) EffectivePriority(p *Policy) int32 {
	if a.Priority != nil {
		return *a.Priority
	}
	return p.Priority
}
