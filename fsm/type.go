package fsm

import "github.com/holdfastdb/holdfast/storage/kv"

// Time is shard time in milliseconds since the Unix epoch. It comes only from the log, in which the leader timestamps
// each entry. It is monotonic, unless an operator sets it back; see Rewind.
type Time int64

// Millis is a span of shard time in milliseconds.
type Millis = int64

// Type describes a data type, which has its own folder under fsm/types. The type's number is stored in the log and in every key, so
// it must never change or be reused.
type Type struct {
	// ID is the data type's number, from 1 to 254. The machine uses 0 for its own keys and built-in operations.
	ID uint8
	// Name is the lower-case name for metrics, traces and file names. It must never change.
	Name string
	// Level is the feature level in which the type was added. Operations that came later also need Op.Since.
	Level int
	// Ops lists all operations.
	Ops []Op
	// Quiet is true if nodes keep no in-memory copy of the type's rows, and so need no notification of its commands.
	Quiet bool
	// RestoreHooks is set for types that stay in use during a restore.
	RestoreHooks *RestoreHooks
	// Sweep is called for a row whose expiry is due (see Tx.ExpireAt). It must delete what has expired at tx.Now() or
	// call Tx.ExpireAt again with the row's new, later expiry time. Types without expiry leave it nil.
	Sweep func(tx *Tx, key []byte) error
	// Rewind is called for each stored key when shard time is set back, and must convert the timestamps in that row.
	// tx.Now() is the new time, and the expiry index has already been converted with Rewind.Deadline. It must not create
	// keys that a later step would convert again. It is nil if the type stores no timestamps.
	Rewind func(tx *Tx, key []byte, r Rewind) error
	// CanSweep reports whether Sweep accepts a key from a backup. It is nil if Sweep accepts every key that is not empty.
	CanSweep func(key []byte) bool
	// Slot returns the hash slot of a row or, if value is nil, of a key that was passed to Tx.ExpireAt. It must tolerate
	// arbitrary bytes. ok is false for shard-wide rows, such as totals, and for inherited rows (rows in an old format)
	// that do not record their slot; see docs/operations/upgrade.md. Types in the catalog leave it nil.
	Slot func(key, value []byte) (slot uint16, ok bool)
	// Load validates a row that comes from another shard, as in a restore, and stores, merges or drops it. A row without
	// a slot is passed to every shard that takes over slots of the source shard. Each row arrives once. The source shards are
	// loaded one after another, each in key order. The caller distributes the entries of the expiry index by the same rules.
	Load func(tx *Tx, from Origin, key, value []byte) error
	// CallSlots is only needed for requests that have no method RoutingKey, or that use several slots. It returns the
	// smallest range that includes the slots of all rows that a request may use. request is a pointer to the decoded request.
	// If ok is false, the request belongs to the slot of its routing key; see also Op.WholeShard.
	CallSlots func(op uint8, request any) (s SlotRange, ok bool)
	// Inherit returns the value that the child of a split gets for a row without a slot, or false to omit the row. The
	// parent keeps the row unchanged. If Inherit is nil, the child gets a copy. It must not modify value, and may be
	// called concurrently.
	Inherit func(key, value []byte) (inherited []byte, ok bool)
	// Check reads a shard's whole state and returns an error that describes the first violated invariant. It is slow, and
	// runs in tests and on backups. A restore rejects rows that fail it, so it must accept inherited rows.
	Check func(r kv.Reader, now Time) error
}

// Origin describes the shard from which a row is loaded.
type Origin struct {
	// First is the first slot of the source shard.
	First uint16
	// OwnsFirstSlot is true if the loading shard now owns the source shard's first slot, which is the case for exactly one
	// shard. That shard takes the rows that must not be duplicated, such as totals.
	OwnsFirstSlot bool
}

// Call is an operation with its encoded request. The body is only valid during the call to which it is passed.
type Call struct {
	Type uint8
	Op   uint8
	Body []byte
}

// Result is the result of one Call. If Code is OK, Body is the encoded response; otherwise it is an error message in
// UTF-8.
type Result struct {
	Code Code
	Body []byte
}

// Op describes an operation. Create it with Command, QueryOp or PointOp.
type Op struct {
	Number uint8  // never reused; by convention commands start at 1 and queries at 64
	Name   string // snake_case
	Query  bool   // read-only: runs on a view and never enters the log
	Point  bool   // a query that reads only single keys, so Machine.Query can serve it without a flush
	Level  int    // feature level that all members must have before the operation may enter the log

	essential  bool
	bulk       bool
	wholeShard bool
	routed     bool // its request has a routing key

	apply  func(tx *Tx, body, dst []byte) ([]byte, error)
	decode func(body []byte) (request any, err error)
	query  func(v *View, body, dst []byte) ([]byte, error)
}

// request is implemented by the pointer type of each request. The request may alias the body, which stays valid while
// the operation runs.
type request[T any] interface {
	*T
	// Decode decodes b. It returns an error, and never panics, for invalid input and for trailing bytes.
	Decode(b []byte) error
}

func decode[Q any, P request[Q]](body []byte) (any, error) {
	req := new(Q)
	return req, P(req).Decode(body)
}

// reusable is implemented by requests that Command may reuse for the next request of the same type, to avoid allocations.
// The state must not retain any part of such a request, and the response may refer to it only until the response is
// encoded. Empty resets the request to its zero value.
type reusable interface{ Empty() }

// response is implemented by all responses.
type response interface {
	// Append appends the encoding to dst.
	Append(dst []byte) []byte
}

// Command declares an operation that changes the state. apply must be deterministic: it may depend only on its arguments
// and on what it reads through tx. There is no rollback, so apply must finish its checks before it writes, and must not
// return an error after a write.
//
// An *Error from apply is returned to the client. Any other error, a panic, or a request that cannot be decoded halts the
// replica, so requests must be validated before they are proposed.
func Command[Q any, P request[Q], R response](number uint8, name string, apply func(tx *Tx, req P) (R, error)) Op {
	_, isReusable := any(new(Q)).(reusable)

	op := Op{Number: number, Name: name, routed: isRouted[Q](), decode: decode[Q, P]}
	op.apply = func(tx *Tx, body, dst []byte) ([]byte, error) {
		req, ok := tx.m.request.(*Q)
		if ok {
			any(req).(reusable).Empty()
		} else {
			req = new(Q)
			if isReusable {
				tx.m.request = req
			}
		}

		if err := P(req).Decode(body); err != nil {
			return dst, err
		}
		if err := tx.m.reg.checkSlots(tx.m.applied.LastSplit, tx.typeID, number, req); err != nil {
			return dst, err
		}

		resp, err := apply(tx, req)
		if err != nil {
			return dst, err
		}
		return resp.Append(dst), nil
	}

	return op
}

// QueryOp declares a read-only operation, which runs on a consistent view at the view's shard time.
func QueryOp[Q any, P request[Q], R response](number uint8, name string, run func(v *View, req P) (R, error)) Op {
	op := Op{Number: number, Name: name, Query: true, routed: isRouted[Q](), decode: decode[Q, P]}
	op.query = func(v *View, body, dst []byte) ([]byte, error) {
		var req Q
		if err := P(&req).Decode(body); err != nil {
			return dst, err
		}

		if err := v.reg.checkSlots(v.lastSplit, v.typeID, number, &req); err != nil {
			return dst, err
		}

		resp, err := run(v, &req)
		if err != nil {
			return dst, err
		}
		return resp.Append(dst), nil
	}

	return op
}

// PointOp declares a point query, which the machine can serve without a flush. It may use View.Get and View.Row, but not
// View.Iter.
func PointOp[Q any, P request[Q], R response](number uint8, name string, run func(v *View, req P) (R, error)) Op {
	op := QueryOp(number, name, run)
	op.Point = true
	return op
}

// Level is the feature level of this build. Each release that adds commands or stored formats raises it, so that nothing
// enters the log before all members can read it. A member that encounters an entry of a higher level stops.
const Level = 18

// SuppressionLevel is the feature level that added the suppression list of notifications, content for each channel, and the
// archiving of inbox items; docs/operations/upgrade.md has the whole list.
const SuppressionLevel = 18

// FileReviewLevel is the feature level from which an application's own step can hold back or reject a file, and a space can have a
// quota for each owner.
const FileReviewLevel = 18

// KeyValueLevel is the feature level that added key-value entries, and more conditions and expiry options for counters;
// docs/operations/upgrade.md has the whole list.
const KeyValueLevel = 17

// MessagesLevel is the feature level from which SQS messages move to their dead-letter queue, frames may be larger, and every token
// of a session can revoke it; docs/operations/upgrade.md has the whole list.
const MessagesLevel = 16

// IdempotencyLevel is the feature level that added stored responses and fencing for requests with an idempotency key, and
// raised the limit on idempotency records; docs/operations/upgrade.md has the whole list.
const IdempotencyLevel = 15

// IsolationLevel is the feature level that added ownership of bucket prefixes, rotation of signing keys, default byte
// quotas and held upgrades; docs/operations/upgrade.md has the whole list.
const IsolationLevel = 14

// HealthLevel is the feature level from which operators can place leaders and set shard time back, and from which the
// voters of the catalog depend on zones.
const HealthLevel = 7

// RulesLevel is the feature level from which tasks back off after an expired lease, cancellations persist, rate limit
// windows carry debt over, and rotating a session replaces its refresh tokens; docs/operations/upgrade.md has the whole
// list.
const RulesLevel = 7

// MinLevel is the lowest feature level whose clusters, data directories and log entries this build accepts.
const MinLevel = 4

// AdviceTooOld is the part of an error message that explains how to migrate a cluster whose feature level is below MinLevel.
const AdviceTooOld = "run holdfast b01553cd on all nodes of that cluster, make a backup with that version, " +
	"and restore it into a new cluster of this version"

// Since sets the feature level at which the operation was added, and returns the operation. It is only needed if that
// level is higher than Type.Level.
func (o Op) Since(level int) Op {
	o.Level = level
	return o
}

// View gives a query access to the keys of one data type, in a consistent view of a shard.
type View struct {
	reader    kv.Reader
	rows      *rowCache // the machine's row cache in Machine.Query, otherwise nil
	now       Time
	reg       *Registry
	lastSplit SplitState
	typeID    uint8
	key       []byte
	rewinding bool
}

// ViewOf returns a View of one data type in r, which is a consistent view of a shard at shard time now.
func ViewOf(r kv.Reader, typeID uint8, now Time) *View {
	return &View{reader: r, typeID: typeID, now: now}
}

// Now returns the shard time of the view.
func (v *View) Now() Time { return v.now }
