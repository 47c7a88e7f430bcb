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
	// Grace is how long the old tokens stay valid after a refresh. 0 means the default.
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

// SessionPolicyHistory is passed instead of a policy id to query the audit history that all session policies share.
const SessionPolicyHistory = "@session-policies"

// sessionHistoryNumber is the number under which SessionPolicyHistory is stored. Rate-limit policy numbers never get this high.
const sessionHistoryNumber = math.MaxUint32 - 1

// putSessionPolicy replaces the policy of a session type. A non-zero revision in the request must match the stored one.
func putSessionPolicy(tx *fsm.Tx, req *Body[SessionPolicy]) (Body[SessionPolicy], error) {
	key := []byte(prefixSessionPolicy + req.V.Type)
	old, _, err := get[SessionPolicy](tx, key)
	if err != nil {
		return Body[SessionPolicy]{}, err
	}
	if req.V.Revision != 0 && req.V.Revision != old.Revision {
		return Body[SessionPolicy]{}, fsm.Errorf(fsm.Conflict, "the policy of %s sessions has revision %d, not %d", req.V.Type, old.Revision, req.V.Revision)
	}

	e, err := beginEdit(tx)
	if err != nil {
		return Body[SessionPolicy]{}, err
	}

	req.V.Updated = tx.Now()
	req.V.Revision = old.Revision + 1
	set(tx, key, req.V)
	e.recordChange(Change{Sessions: req.V.Type})
	return Body[SessionPolicy]{req.V}, e.finish(sessionHistoryNumber, AuditEntry{Actor: req.V.Actor, Action: "update", Detail: req.V.Type})
}

// SessionPolicies returns all stored session policies, ordered by type. r is a view of the catalog's keys.
func SessionPolicies(r kv.Reader) ([]SessionPolicy, error) {
	return under[SessionPolicy](r, prefixSessionPolicy)
}
