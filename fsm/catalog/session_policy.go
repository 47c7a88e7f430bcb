package catalog

import (
	"math"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// SessionPolicy has the defaults for sessions of a type. The fields are documented in holdfast.v1.SessionPolicy.
type SessionPolicy struct {
	Type     string
	Idle     fsm.Millis `json:",omitempty"`
	Absolute fsm.Millis
	Refresh  fsm.Millis
	// Grace is how long exchanged tokens stay valid. 0 means the default.
	Grace     fsm.Millis `json:",omitempty"`
	Sessions  uint32     `json:",omitempty"`
	Devices   uint32     `json:",omitempty"`
	OnLimit   string
	IPBinding string
	OnNetwork string
	// OnTwoNetworks may be empty, which means the default.
	OnTwoNetworks string `json:",omitempty"`
	OnDevice      string
	OnBurst       string
	Burst         uint32
	Actor         string `json:",omitempty"`
	Updated       fsm.Time
	Revision      uint32
}

// SessionPolicyHistory is used in place of a policy's id to ask for the common history of all session policies.
const SessionPolicyHistory = "@session-policies"

// sessionPolicyNumber is the number under which that history is stored. Policy numbers never get that high.
const sessionPolicyNumber = math.MaxUint32 - 1

// putSessionPolicy replaces the policy of a session type if its revision is the one in the request, or if that is 0.
func putSessionPolicy(tx *fsm.Tx, q *Body[SessionPolicy]) (Body[SessionPolicy], error) {
	key := []byte(prefixSessionPolicy + q.V.Type)
	old, _, err := get[SessionPolicy](tx, key)
	if err != nil {
		return Body[SessionPolicy]{}, err
	}
	if q.V.Revision != 0 && q.V.Revision != old.Revision {
		return Body[SessionPolicy]{}, fsm.Errorf(fsm.Conflict, "the policy of %s sessions has revision %d, not %d", q.V.Type, old.Revision, q.V.Revision)
	}

	e, err := begin(tx)
	if err != nil {
		return Body[SessionPolicy]{}, err
	}

	q.V.Updated = tx.Now()
	q.V.Revision = old.Revision + 1
	set(tx, key, q.V)
	e.changed(Change{Sessions: q.V.Type})
	return Body[SessionPolicy]{q.V}, e.end(sessionPolicyNumber, Audit{Actor: q.V.Actor, Action: "update", Detail: q.V.Type})
}

// SessionPolicies returns all stored session policies, ordered by type. r is a view of the catalog's keys.
func SessionPolicies(r kv.Reader) ([]SessionPolicy, error) {
	var list []SessionPolicy
	err := each(r, []byte(prefixSessionPolicy), after([]byte(prefixSessionPolicy)), func(_ []byte, p SessionPolicy) bool {
		list = append(list, p)
		return true
	})
	return list, err
}
