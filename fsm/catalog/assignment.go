package catalog

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Assign is the command that assigns clients to a rate-limit policy, or changes their assignments.
type Assign struct {
	Policy   string // id or name
	Clients  []string
	Rate     uint32   `json:",omitempty"`
	Priority *int32   `json:",omitempty"`
	From     fsm.Time `json:",omitempty"`
	To       fsm.Time `json:",omitempty"`
	Actor    string

	// Field, Burst, Blocked and Unlimited are copied to the Assignment fields of the same names. Field requires FieldsLevel.
	Field     string `json:",omitempty"`
	Burst     uint32 `json:",omitempty"`
	Blocked   bool   `json:",omitempty"`
	Unlimited bool   `json:",omitempty"`

	// ExpectedRank, if not nil, makes the command fail with a conflict unless the policy still has this Rank.
	ExpectedRank *Rank `json:",omitempty"`
}

// AssignmentFor returns the assignment that the command stores for a client.
func (a *Assign) AssignmentFor(policy uint32, client string) Assignment {
	stored := Assignment{
		Policy: policy, Client: client, Rate: a.Rate, Priority: a.Priority, From: a.From, To: a.To,
		Burst: a.Burst, Blocked: a.Blocked, Unlimited: a.Unlimited,
	}
	if client != Everyone {
		stored.Field = a.Field
	}
	return stored
}

// MaxAssign is the maximum number of clients in one Assign command.
const MaxAssign = 1000

// assignmentKey returns the key of an Assignment. Keys sort by client, so that a client's assignments are adjacent.
func assignmentKey(client string, policy uint32) []byte {
	key := append([]byte(prefixAssignment), client...)
	return binary.BigEndian.AppendUint32(append(key, 0), policy)
}

// clientKey returns a key in the reverse index, which lists the clients of each policy.
func clientKey(policy uint32, client string) []byte {
	return append(numberedKey(prefixClients, policy), client...)
}

func assign(tx *fsm.Tx, req *Body[Assign]) (Body[uint32], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[uint32]{}, err
	}

	p, err := FindPolicy(tx, req.V.Policy)
	if err != nil {
		return Body[uint32]{}, err
	}

	if want := req.V.ExpectedRank; want != nil && *want != p.Rank() {
		return Body[uint32]{}, errConcurrent(&p)
	}

	clients := distinct(req.V.Clients)
	alreadyAssigned, err := assignedAmong(tx, p.Number, clients)
	if err != nil {
		return Body[uint32]{}, err
	}

	replaced, err := replacedHashes(tx, p.Number, req.V.Field, clients)
	if err != nil {
		return Body[uint32]{}, err
	}

	if err := addToTotal(tx, List{ClientsOf: p.Number}, len(clients)-len(alreadyAssigned)-len(replaced)); err != nil {
		return Body[uint32]{}, err
	}

	for _, hash := range replaced {
		e.removeAssignment(p.Number, hash)
	}

	for _, client := range clients {
		set(tx, assignmentKey(client, p.Number), req.V.AssignmentFor(p.Number, client))
		set(tx, clientKey(p.Number, client), Empty{})
		e.recordChange(Change{Client: client})
	}

	return Body[uint32]{uint32(len(clients))}, e.finish(p.Number, AuditEntry{
		Actor: req.V.Actor, Action: "assign", Revision: p.Revision, Detail: summary(clients), Field: req.V.Field,
	})
}

func (e *edit) removeAssignment(policy uint32, client string) {
	e.tx.Delete(assignmentKey(client, policy))
	e.tx.Delete(clientKey(policy, client))
	e.recordChange(Change{Client: client})
}

func unassign(tx *fsm.Tx, req *Body[Assign]) (Body[uint32], error) {
	e, err := beginEdit(tx)
	if err != nil {
		return Body[uint32]{}, err
	}

	p, err := FindPolicy(tx, req.V.Policy)
	if err != nil {
		return Body[uint32]{}, err
	}

	removed, err := assignedAmong(tx, p.Number, distinct(req.V.Clients))
	if err != nil {
		return Body[uint32]{}, err
	}

	var first Assignment
	if len(removed) > 0 {
		if first, _, err = FindAssignment(tx, p.Number, removed[0]); err != nil {
			return Body[uint32]{}, err
		}
	}

	if err := addToTotal(tx, List{ClientsOf: p.Number}, -len(removed)); err != nil {
		return Body[uint32]{}, err
	}

	for _, client := range removed {
		e.removeAssignment(p.Number, client)
	}

	return Body[uint32]{uint32(len(removed))}, e.finish(p.Number, AuditEntry{
		Actor: req.V.Actor, Action: "unassign", Revision: p.Revision, Detail: summary(removed), Field: first.Field,
	})
}

// countsByIP reports whether the policy's scope includes ip.
func (p *Policy) countsByIP() bool { return strings.Contains("+"+p.Scope+"+", "+ip+") }

// isNetwork reports whether p counts by ip and name has the form of an address or a network. It does not use a parser, because
// the result must be the same in every build.
func (p *Policy) isNetwork(name string) bool {
	address, _, _ := strings.Cut(name, "/")
	isIPv4 := strings.Count(address, ".") == 3 && strings.Trim(name, "0123456789./") == ""

	hasAllGroups := strings.Contains(address, "::") || strings.Count(address, ":") >= 6 // unlike a MAC address
	isIPv6 := hasAllGroups && strings.Trim(address, "0123456789abcdefABCDEF:.") == ""
	return p.countsByIP() && (isIPv4 || isIPv6)
}

// maxNetworksOnScopeChange is the maximum number of addresses and networks that a policy may be assigned to when it stops counting
// by ip.
const maxNetworksOnScopeChange = 10_000

// markNetworks sets the field of p's assignments to addresses and networks to "ip". It is called when p stops counting by ip, after
// which these names would otherwise be taken for client ids.
func (e *edit) markNetworks(p *Policy) error {
	var names []string
	prefix := numberedKey(prefixClients, p.Number)
	err := each(e.tx, prefix, numberedKey(prefixClients, p.Number+1), func(key []byte, _ Empty) bool {
		if name := string(key[len(prefix):]); p.isNetwork(name) {
			names = append(names, name)
		}
		return len(names) <= maxNetworksOnScopeChange
	})
	if err != nil {
		return err
	}
	if len(names) > maxNetworksOnScopeChange {
		return fsm.Errorf(fsm.Conflict, "policy %s has more than %d addresses and networks: unassign them before removing ip from its scope", p.ID(), maxNetworksOnScopeChange)
	}

	for _, name := range names {
		a, _, err := FindAssignment(e.tx, p.Number, name)
		if err != nil {
			return err
		}

		a.Field = "ip"
		set(e.tx, assignmentKey(name, p.Number), a)
		e.recordChange(Change{Client: name})
	}
	return nil
}

// assignedAmong returns the subset of clients that are assigned to the policy.
func assignedAmong(r kv.Reader, policy uint32, clients []string) (assigned []string, err error) {
	for _, client := range clients {
		_, found, err := get[Empty](r, clientKey(policy, client))
		if err != nil {
			return nil, err
		}
		if found {
			assigned = append(assigned, client)
		}
	}
	return assigned, nil
}

// distinct returns clients without duplicates.
func distinct(clients []string) []string {
	seen := make(map[string]bool, len(clients))
	list := make([]string, 0, len(clients))
	for _, client := range clients {
		if !seen[client] {
			seen[client] = true
			list = append(list, client)
		}
	}
	return list
}

// noClients is the summary of an empty list.
const noClients = "no clients"

// summary describes clients in one line for the audit log.
func summary(clients []string) string {
	switch n := len(clients); n {
	case 0:
		return noClients
	case 1:
		return clients[0]
	default:
		return fmt.Sprintf("%s and %d more", clients[0], n-1)
	}
}

// FindAssignment returns the assignment of a client to a policy. r is a view of the catalog's keys.
func FindAssignment(r kv.Reader, policy uint32, client string) (a Assignment, found bool, err error) {
	return get[Assignment](r, assignmentKey(client, policy))
}

// AssignmentsOf returns all assignments of a client. r is a view of the catalog's keys.
func AssignmentsOf(r kv.Reader, client string) ([]Assignment, error) {
	prefix := append(append([]byte(prefixAssignment), client...), 0)
	var list []Assignment
	err := each(r, prefix, prefixEnd(prefix), func(_ []byte, a Assignment) bool {
		if a.Client == client { // the prefix also matches clients whose name continues after a NUL
			list = append(list, a)
		}
		return true
	})
	return list, err
}

// AnyAssigned reports whether any policy is assigned to an individual client, as opposed to Everyone.
func AnyAssigned(r kv.Reader) (bool, error) {
	everyone := []byte(prefixAssignment + Everyone + "\x00")
	found := false
	for _, span := range [...][2][]byte{
		{[]byte(prefixAssignment), everyone},
		{prefixEnd(everyone), prefixEnd([]byte(prefixAssignment))},
	} {
		err := each(r, span[0], span[1], func([]byte, Assignment) bool {
			found = true
			return false
		})
		if found || err != nil {
			return found, err
		}
	}

	return false, nil
}

// ClientsOf returns up to limit of the clients assigned to a policy, in order, starting after the client id from. more reports
// whether further clients follow. r is a view of the catalog's keys.
func ClientsOf(r kv.Reader, policy uint32, from string, limit int) (clients []string, more bool, err error) {
	prefix := numberedKey(prefixClients, policy)
	lower := prefix
	if from != "" {
		lower = append(bytes.Clone(prefix), from+"\x00"...)
	}

	err = each(r, lower, numberedKey(prefixClients, policy+1), func(key []byte, _ Empty) bool {
		if len(clients) == limit {
			more = true
			return false
		}
		clients = append(clients, string(key[len(prefix):]))
		return true
	})
	return clients, more, err
}
