package catalog

import (
	"errors"
	"math"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// errBehind is returned when the requested changes are no longer in the ring buffer.
var errBehind = errors.New("catalog: the requested changes are no longer kept")

// IsBehind reports whether err means that the caller of Changes has fallen too far behind the change feed and must reload all
// records.
func IsBehind(err error) bool { return errors.Is(err, errBehind) }

// Changes returns the changes after revision since, in order, and the latest revision. r is a view of the catalog's keys.
// If the ring buffer no longer holds all of those changes, the error satisfies IsBehind.
func Changes(r kv.Reader, since uint64) (changes []Change, revision uint64, err error) {
	c, found, err := get[Cluster](r, []byte(keyCluster))
	if err != nil || !found {
		return nil, since, err
	}
	if c.Revision-since > MaxChanges || since > c.Revision {
		return nil, c.Revision, errBehind
	}

	for rev := since + 1; rev <= c.Revision; rev++ {
		ch, found, err := get[Change](r, numberedKey(prefixChange, uint32(rev%MaxChanges)))
		if err != nil {
			return nil, since, err
		}
		if !found || ch.Revision != rev {
			return nil, c.Revision, errBehind
		}
		if rev%8 == 0 && inject.On(inject.MissChange) {
			continue
		}
		changes = append(changes, ch)
	}

	return changes, c.Revision, nil
}

// AllPolicies returns all policies, ordered by number. r is a view of the catalog's keys.
func AllPolicies(r kv.Reader) ([]Policy, error) { return under[Policy](r, prefixPolicy) }

// FindDomain returns the Envoy domain with the given name.
func FindDomain(r kv.Reader, name string) (d Domain, found bool, err error) {
	return get[Domain](r, []byte(prefixDomain+name))
}

// DomainsAfter calls f for each domain with a name greater than name, in order, until f returns false.
func DomainsAfter(r kv.Reader, name string, f func(Domain) bool) error {
	begin := []byte(prefixDomain)
	if name != "" {
		begin = append(begin, name+"\x00"...) // names cannot contain NUL
	}
	return each(r, begin, prefixEnd([]byte(prefixDomain)), func(_ []byte, d Domain) bool { return f(d) })
}

func getPolicy(v *fsm.View, req *Body[PolicyRef]) (Body[Policy], error) {
	p, err := FindPolicy(v, req.V.Policy)
	return Body[Policy]{p}, err
}

// Page is the request of a paginated query.
type Page struct {
	Policy string `json:",omitempty"` // policy whose clients are listed
	After  string `json:",omitempty"` // last item of the previous page
	Size   int
}

// MaxPage is the maximum size of a page.
const MaxPage = 1000

func (p *Page) size() int { return min(max(p.Size, 1), MaxPage) }

// Policies is a page of policies.
type Policies struct {
	List []Policy
	More bool
}

func listPolicies(v *fsm.View, req *Body[Page]) (Body[Policies], error) {
	n, _ := ParsePolicyID(req.V.After)
	var page Policies
	if n == math.MaxUint32 { // there is no higher number, and n+1 would overflow
		return Body[Policies]{page}, nil
	}

	err := each(v, numberedKey(prefixPolicy, n+1), prefixEnd([]byte(prefixPolicy)), func(_ []byte, p Policy) bool {
		if page.More = len(page.List) == req.V.size(); page.More {
			return false
		}
		page.List = append(page.List, p)
		return true
	})
	return Body[Policies]{page}, err
}

// Clients is a page of a policy's assignments.
type Clients struct {
	List []Assignment
	More bool
}

func listClients(v *fsm.View, req *Body[Page]) (Body[Clients], error) {
	p, err := FindPolicy(v, req.V.Policy)
	if err != nil {
		return Body[Clients]{}, err
	}

	clients, more, err := ClientsOf(v, p.Number, req.V.After, req.V.size())
	if err != nil {
		return Body[Clients]{}, err
	}

	page := Clients{More: more}
	for _, client := range clients {
		a, found, err := get[Assignment](v, assignmentKey(client, p.Number))
		if err != nil {
			return Body[Clients]{}, err
		}
		if found {
			page.List = append(page.List, a)
		}
	}

	return Body[Clients]{page}, nil
}

// historyNumber returns the number under which the audit history of policy is stored. policy is an id, a name,
// DomainHistory or SessionPolicyHistory. The history of a deleted policy can only be found by id.
func historyNumber(v *fsm.View, policy string) (uint32, error) {
	switch policy {
	case DomainHistory:
		return domainHistoryNumber, nil
	case SessionPolicyHistory:
		return sessionHistoryNumber, nil
	}

	n, isID := ParsePolicyID(policy)
	p, err := FindPolicy(v, policy)
	var rejection *fsm.Error
	switch {
	case err == nil:
		return p.Number, nil
	case !isID || n >= sessionHistoryNumber || !errors.As(err, &rejection): // ids from sessionHistoryNumber up are not policies
		return 0, err
	}

	return n, nil
}

// history returns the audit entries of a policy, newest first.
func history(v *fsm.View, req *Body[PolicyRef]) (Body[[]AuditEntry], error) {
	n, err := historyNumber(v, req.V.Policy)
	if err != nil {
		return Body[[]AuditEntry]{}, err
	}

	list, err := between[AuditEntry](v, numberedKey(prefixHistory, n), numberedKey(prefixHistory, n+1))
	if err != nil {
		return Body[[]AuditEntry]{}, err
	}

	if len(list) == 0 && n != domainHistoryNumber && n != sessionHistoryNumber {
		return Body[[]AuditEntry]{}, fsm.Errorf(fsm.NotFound, "no policy %+q", req.V.Policy)
	}

	slices.Reverse(list)
	return Body[[]AuditEntry]{list}, nil
}

// View restricts r, a view of group 0, to the catalog's keys. The readers in this package, such as ReadTopology, take the
// result as their kv.Reader.
func View(r kv.Reader) kv.Reader { return fsm.ViewOf(r, TypeID, 0) }
