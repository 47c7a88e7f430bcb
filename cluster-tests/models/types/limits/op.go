package limits

import (
	"fmt"

	"github.com/holdfastdb/holdfast/client/limits"
)

// limitsName is the data type of operations on rate limits.
const limitsName = "limits"

// Op is the Input of an operation on rate limits. The type of the Output depends on Kind: the SDK's limits.Decision
// for KindCheck, KindPeek and KindReserve; []limits.State for KindStatus and KindRecord; and int for KindReset. The Output
// of other operations is not checked.
type Op struct {
	Kind    string         `json:"kind"`
	Request limits.Request `json:"request"`
	Actual  uint32         `json:"actual,omitempty"` // tokens charged by KindCommit or KindRecord
	// Limited is set if a limit applies to the request. The response must then list at least one limit.
	Limited bool `json:"limited,omitempty"`
}

// DataType implements history.Input.
func (Op) DataType() string { return limitsName }

// Describe implements history.Input.
func (o Op) Describe() string {
	return fmt.Sprintf("%s %s %s", o.Kind, o.Request.Resource, o.Request.Client)
}

// The kinds of Op.
const (
	KindCheck   = "check"
	KindPeek    = "peek"
	KindStatus  = "status"
	KindReset   = "reset"
	KindReserve = "reserve"
	KindCommit  = "commit"
	KindRefund  = "refund"
	KindRecord  = "record"
	KindRelease = "release"
	// KindLease is a check that the SDK decides locally from leased tokens, without contacting a shard.
	KindLease = "lease"
)

// limitStatesOf returns the state of each limit in a response.
func limitStatesOf(output any) []limits.State {
	switch o := output.(type) {
	case limits.Decision:
		return o.Limits
	case []limits.State:
		return o
	}
	return nil
}
