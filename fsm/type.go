package fsm

import "github.com/holdfastdb/holdfast/storage/kv"

// Time is shard time in milliseconds since the Unix epoch. It comes only from the log, where the leader stamps each
// entry. It never goes back, unless an operator asks for that; see Rewind.
type Time int64

// Millis is a span of shard time in milliseconds.
type Millis = int64

// Type describes a data type, which has its own folder under fsm. Its number is stored in the log and in every key, so
// it must never change or be reused.
type Type struct {
	// ID is the data type's number, 1 to 255. The machine itself uses 0.
	ID uint8
	// Name is the lower-case name for metrics, traces and file names. It must never change.
	Name string
	// Level is the feature level in which the type was added. Operations that came later also need Op.Since.
	Level int
	// Ops lists all operations.
	Ops []Op
	// Quiet is true if nodes keep no copy of the rows, and so need not be told of commands.
	Quiet bool
	// Shared is set for types that stay in use during a restore.
	Shared *Shared
	// Sweep is called for a row whose expiry is due (see Tx.ExpireAt). It must delete what has expired at tx.Now() or
	// call Tx.ExpireAt with the later time. Types without expiry leave it nil.
	Sweep func(tx *Tx, key []byte) error
	// Rewind is called for each stored key when shard time is set back, and must move the times in its row. tx.Now() is the
	// new time, and the expiry index has been moved by Rewind.Deadline. It must not store keys that it would move again. It
	// is nil if the type stores no times.
	Rewind func(tx *Tx, key []byte, r Rewind) error
	// Sweeps reports whether Sweep accepts a key from a backup. It is nil if Sweep accepts every key that is not empty.
	Sweeps func(key []byte) bool
	// Slot returns the slot of a row, or with a nil value, of a key that was passed to Tx.ExpireAt. It accepts any bytes.
	// ok is false for rows that belong to the shard as a whole, such as totals, and for inherited rows that lack
	// their slot (docs/operations/upgrade.md). Types in the catalog leave it nil.
	Slot func(key, value []byte) (slot uint16, ok bool)
	// Load validates a row of another shard, and stores, merges or drops it. A row without a slot is passed to every shard
	// that gets slots of its source. Rows arrive once, source after source, in key order. The caller copies the expiry
	// index in the same way.
	Load func(tx *Tx, from Origin, key, value []byte) error
	// Touches is only needed for requests that have no method RoutingKey, or that use several slots. It returns the
	// smallest range with all slots whose rows a request may use. request is a pointer to the decoded request. If ok is
	// false, the request belongs to the slot of its routing key; see also Op.WholeShard.
	Touches func(op uint8, request any) (s Slots, ok bool)
	// Inherit returns what the child of a split gets of a row without a slot, or false for nothing. The parent keeps the
	// row as it is. If Inherit is nil, the child gets a copy. It must not change value, and may be called concurrently.
	Inherit func(key, value []byte) (inherited []byte, ok bool)
	// Check reads a shard's whole state and returns an error that describes the first broken invariant. It is slow, and
	// runs in tests and on backups. A restore refuses rows that fail it, so it must accept inherited rows.
	Check func(r kv.Reader, now Time) error
}

// Origin describes the shard from which a row is loaded.
type Origin struct {
	// First is its first slot.
	First uint16
	// Heir is true in the shard that has this slot now. It takes what must not be duplicated, such as totals.
	Heir bool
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
	Point  bool   // a query that only reads single keys, so the machine can answer it from memory
	Level  int    // feature level that all members must have before the operation may enter the log

	essential  bool
	bulk       bool
	wholeShard bool
	routed     bool // its request has a routing key

	apply  func(tx *Tx, body, dst []byte) ([]byte, error)
	decode func(body []byte) (request any, err error)
	query  func(q *View, body, dst []byte) ([]byte, error)
}

// request is implemented by the pointer type of each request. The request may alias the body, which stays valid while
// the operation runs.
type request[T any] interface {
	*T
	// Decode decodes b. It returns an error, and never panics, for invalid input and for trailing bytes.
	Decode(b []byte) error
}

func decode[Q any, P request[Q]](body []byte) (any, error) {
	q := new(Q)
	return q, P(q).Decode(body)
}

// reusable is implemented by requests whose memory Command can reuse for the next request of the same type. The state
// must not keep any part of such a request, and the response only until it is encoded. Empty resets the request to its
// zero value.
type reusable interface{ Empty() }

// response is implemented by all responses.
type response interface {
	// Append appends the encoding to dst.
	Append(dst []byte) []byte
}

// Command declares an operation that changes the state. apply may depend only on its arguments and on what it reads
// through tx. It must check everything before it writes: if it returns an error, it must not have written anything. An
// *Error is returned to the client. Any other error, and a request that cannot be decoded, halts the replica, as a panic does, so
// requests must be validated before they are proposed.
func Command[Q any, P request[Q], R response](number uint8, name string, apply func(tx *Tx, q P) (R, error)) Op {
	_, again := any(new(Q)).(reusable)
	return Op{Number: number, Name: name, routed: isRouted[Q](), decode: decode[Q, P], apply: func(tx *Tx, body, dst []byte) ([]byte, error) {
		q, ok := tx.m.request.(*Q)
		if ok {
			any(q).(reusable).Empty()
		} else if q = new(Q); again {
			tx.m.request = q
		}

		if err := P(q).Decode(body); err != nil {
			return dst, err
		}
		if err := tx.m.reg.checkSlots(tx.m.applied.Half, tx.typeID, number, q); err != nil {
			return dst, err
		}

		r, err := apply(tx, q)
		if err != nil {
			return dst, err
		}
		return r.Append(dst), nil
	}}
}

// QueryOp declares a read-only operation, which runs on a consistent view at the view's shard time.
func QueryOp[Q any, P request[Q], R response](number uint8, name string, run func(v *View, q P) (R, error)) Op {
	return Op{Number: number, Name: name, Query: true, routed: isRouted[Q](), decode: decode[Q, P], query: func(v *View, body, dst []byte) ([]byte, error) {
		var q Q
		if err := P(&q).Decode(body); err != nil {
			return dst, err
		}

		if err := v.reg.checkSlots(v.half, v.typeID, number, &q); err != nil {
			return dst, err
		}

		r, err := run(v, &q)
		if err != nil {
			return dst, err
		}
		return r.Append(dst), nil
	}}
}

// PointOp declares a query that the machine can answer from memory. It may use Get and Row of its view, but not Iter.
func PointOp[Q any, P request[Q], R response](number uint8, name string, run func(v *View, q P) (R, error)) Op {
	op := QueryOp(number, name, run)
	op.Point = true
	return op
}

// Level is the feature level of this build. Each release with new commands or new stored formats raises it, so that
// nothing enters the log that a member cannot read. A member that reads such an entry stops.
const Level = 14

// IsolationLevel is the feature level that added ownership of bucket prefixes, rotation of signing keys, default byte
// quotas and held upgrades; docs/operations/upgrade.md has the whole list.
const IsolationLevel = 14

// HealthLevel is the feature level from which operators can place leaders and set shard time back, and from which the
// voters of the catalog depend on zones.
const HealthLevel = 7

// RulesLevel is the feature level from which tasks back off after an expired lease, cancellations last, windows of limits
// carry debts, and a rotation of a session replaces its refresh tokens; docs/operations/upgrade.md has the whole list.
const RulesLevel = 7

// MinLevel is the lowest feature level whose clusters, data directories and log entries this build accepts.
const MinLevel = 4

// AdviceTooOld says how to move data from below MinLevel to this build.
const AdviceTooOld = "run holdfast b01553cd on all nodes of that cluster, make a backup with that version, " +
	"and restore it into a new cluster of this version"

// Since returns the operation with the feature level in which it was added, if that is later than Type.Level.
func (o Op) Since(level int) Op {
	o.Level = level
	return o
}

// View gives a query access to the keys of one data type, in a consistent view of a shard.
type View struct {
	reader    kv.Reader
	rows      *rowCache // the machine's rows if it answers from memory, or nil
	now       Time
	reg       *Registry
	half      Half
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
