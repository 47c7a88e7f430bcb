// Package approvals is the state machine for the two-person rule. It runs in the catalog's Raft group.
//
// A protection is a name pattern: a change to any resource whose name matches it needs approval by a second person. Such a
// change is stored as a Pending request, which becomes Rejected, Expired or Applying. The approver's node executes an Applying
// request and reports the outcome: Applied, Failed, Unknown, or Pending again after a retryable error. A request whose outcome
// is not reported in time becomes Unknown.
package approvals

import (
	"bytes"
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// TypeID is the number of the data type.
const TypeID = 9

// Numbers of the operations.
const (
	OpProtect     = 1
	OpUnprotect   = 2
	OpRequest     = 3
	OpDecide      = 4
	OpFinish      = 5
	OpUpgrade     = 6
	OpProtections = 64
	OpGet         = 65
	OpList        = 66
)

// The states of a request.
const (
	Pending  = "pending"
	Applying = "applying"
	Applied  = "applied"
	Rejected = "rejected"
	Expired  = "expired"
	Failed   = "failed"
	Unknown  = "unknown"
)

// Changing any of these constants needs a new feature level.
const (
	MaxProtections      = 1000
	MaxRequests         = 500
	maxPendingPerPerson = 50
	pendingTTLSeconds   = 7 * 24 * 3600
	retentionSeconds    = 30 * 24 * 3600
	applyTimeoutSeconds = 60 // exceeds the timeout of the commands that apply a request
)

var (
	protections = message.Table[pb.Protections, *pb.Protections]{Prefix: 'p'} // one row
	lastID      = message.Table[pb.ApprovalRef, *pb.ApprovalRef]{Prefix: 'l'} // one row
	requests    = message.Table[pb.Approval, *pb.Approval]{Prefix: 'r'}
	changes     = message.Table[pb.HeldChange, *pb.HeldChange]{Prefix: 'c'}
	// upToDate marks the requests that were made or upgraded at hashedKeysLevel.
	upToDate = message.Table[pb.ApprovalRef, *pb.ApprovalRef]{Prefix: 'u'}
)

// hashedKeysLevel is the feature level from which requests contain API keys only as hashes.
const hashedKeysLevel = fsm.MessagesLevel

// keyOf returns a request's row key. The id is inverted (bitwise) so that the newest request sorts first.
func keyOf(id uint64) string { return string(binary.BigEndian.AppendUint64(nil, ^id)) }

// Type returns the state machine.
func Type() fsm.Type {
	return fsm.Type{ID: TypeID, Name: "approvals", Sweep: sweep, Rewind: rewind, Load: load, Ops: []fsm.Op{
		message.Command(OpProtect, "protect", protect),
		message.Command(OpUnprotect, "unprotect", unprotect),
		message.Command(OpRequest, "request", request),
		message.Command(OpDecide, "decide", decide),
		message.Command(OpFinish, "finish", finish),
		message.Command(OpUpgrade, "upgrade", upgrade).Since(hashedKeysLevel),
		message.Query(OpProtections, "protections", func(v *fsm.View, _ *pb.ListProtectionsRequest) (*pb.Protections, error) {
			return Protections(v)
		}),
		message.Query(OpGet, "get", get),
		message.Scan(OpList, "list", func(v *fsm.View, _ *pb.ListApprovalsRequest) (*pb.ApprovalList, error) {
			list, err := allRequests(v)
			return &pb.ApprovalList{Approvals: list}, err
		}),
	}}
}

// Protections returns all protections.
func Protections(r message.Reader) (*pb.Protections, error) { return protections.Get(r, "") }

// protectionsExcept returns all protections except req.
func protectionsExcept(tx *fsm.Tx, req *pb.Protection) ([]*pb.Protection, error) {
	row, err := protections.Get(tx, "")
	return slices.DeleteFunc(row.GetProtections(), func(p *pb.Protection) bool { return p.Kind == req.Kind && p.Pattern == req.Pattern }), err
}

func protect(tx *fsm.Tx, req *pb.Protection) (*pb.Protection, error) {
	list, err := protectionsExcept(tx, req)
	if err != nil {
		return nil, err
	}
	if len(list) >= MaxProtections {
		return nil, fsm.Errorf(fsm.Exhausted, "there are already %d protections: replace some by a pattern", MaxProtections)
	}

	protections.PutNoCopy(tx, "", &pb.Protections{Protections: append(list, req)})
	return req, nil
}

func unprotect(tx *fsm.Tx, req *pb.Protection) (*pb.Protection, error) {
	list, err := protectionsExcept(tx, req)
	switch {
	case err != nil:
	case len(list) == 0:
		protections.Delete(tx, "")
	default:
		protections.PutNoCopy(tx, "", &pb.Protections{Protections: list})
	}
	return req, err
}

func nowSeconds(r message.Reader) int64 { return int64(r.Now() / 1000) }

// expire applies the time-based state transitions to a: Pending to Expired, and Applying to Unknown.
func expire(r message.Reader, a *pb.Approval) *pb.Approval { return expireAt(nowSeconds(r), a) }

func expireAt(seconds int64, a *pb.Approval) *pb.Approval {
	switch {
	case a.State == Pending && a.ExpiresAt.Seconds <= seconds:
		a.State = Expired
	case a.State == Applying && a.DecidedAt.Seconds+applyTimeoutSeconds <= seconds:
		a.State = Unknown
	}
	return a
}

// rewind implements fsm.Type.Rewind.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	return requests.Rewind(tx, key, func(a *pb.Approval) {
		expireAt(int64(r.From/1000), a)
		a.CreatedAt, a.DecidedAt = message.RewindTimestamp(r.Past, a.CreatedAt), message.RewindTimestamp(r.Past, a.DecidedAt)
		a.ExpiresAt = message.RewindTimestamp(r.Deadline, a.ExpiresAt)
	})
}

// Find returns a request's metadata, without the stored call, or an fsm.NotFound error.
func Find(r message.Reader, id uint64) (*pb.Approval, error) {
	a, err := requests.Get(r, keyOf(id))
	if err != nil {
		return nil, err
	}
	if a == nil {
		return nil, fsm.Errorf(fsm.NotFound, "no request for approval %d", id)
	}
	return expire(r, a), nil
}

// PendingCount returns the number of pending requests, which cannot be evicted to make space for new ones.
func PendingCount(r message.Reader) (n int64, _ error) {
	list, err := allRequests(r)
	for _, a := range list {
		if a.State == Pending {
			n++
		}
	}
	return n, err
}

func allRequests(r message.Reader) (list []*pb.Approval, err error) {
	err = requests.Each(r, "", func(_ string, a *pb.Approval) bool {
		list = append(list, expire(r, a))
		return true
	})
	return list, err
}

func get(v *fsm.View, req *pb.ApprovalRef) (*pb.StoredApproval, error) {
	a, err := Find(v, req.Id)
	if err != nil {
		return nil, err
	}
	change, err := changes.Get(v, keyOf(req.Id))
	return &pb.StoredApproval{Approval: a, Change: change}, err
}

// request stores a request, evicting the oldest closed request (one that is neither Pending nor Applying) if the table is full.
// If the author already has an open request with the same digest, it stores nothing and returns that request's id.
func request(tx *fsm.Tx, req *pb.StoredApproval) (*pb.ApprovalRef, error) {
	list, err := allRequests(tx)
	if err != nil {
		return nil, err
	}

	last, err := lastID.Get(tx, "")
	if err != nil {
		return nil, err
	}

	a := req.Approval
	pending := 0
	oldestClosed := uint64(0)
	for _, old := range list {
		switch {
		case old.State != Pending && old.State != Applying:
			oldestClosed = old.Id
		case old.Person != a.Person:
		case bytes.Equal(old.Digest, a.Digest):
			return &pb.ApprovalRef{Id: old.Id}, nil
		default:
			pending++
		}
	}

	if pending >= maxPendingPerPerson || (len(list) >= MaxRequests && oldestClosed == 0) {
		return nil, fsm.Errorf(fsm.Exhausted, "too many requests wait for approval: approve or reject some first")
	}
	if len(list) >= MaxRequests {
		deleteRequest(tx, keyOf(oldestClosed))
	}

	const recoveryIDGap = 1_000_000 // skip ids after a recovery: an approver may still have the id of a lost request
	a.Id = max(last.GetId(), tx.Recoveries()*recoveryIDGap) + 1
	a.State = Pending
	a.CreatedAt, a.ExpiresAt = &timestamppb.Timestamp{Seconds: nowSeconds(tx)}, &timestamppb.Timestamp{Seconds: nowSeconds(tx) + pendingTTLSeconds}
	ref := &pb.ApprovalRef{Id: a.Id}
	lastID.PutNoCopy(tx, "", ref)
	requests.PutNoCopy(tx, keyOf(a.Id), a)
	changes.PutNoCopy(tx, keyOf(a.Id), req.Change)
	if tx.Level() >= hashedKeysLevel {
		upToDate.PutNoCopy(tx, keyOf(a.Id), &pb.ApprovalRef{Id: a.Id})
	}

	tx.ExpireAt(append([]byte{requests.Prefix}, keyOf(a.Id)...), tx.Now()+retentionSeconds*1000)
	return ref, nil
}

func deleteRequest(tx *fsm.Tx, key string) {
	requests.Delete(tx, key)
	changes.Delete(tx, key)
	if tx.Level() >= hashedKeysLevel {
		upToDate.Delete(tx, key)
	}
}

// Outdated returns the ids of the requests that need OpUpgrade, because they may contain API keys in plain text.
func Outdated(r message.Reader) (ids []uint64, _ error) {
	list, err := allRequests(r)
	if err != nil {
		return nil, err
	}

	for _, a := range list {
		mark, err := upToDate.Get(r, keyOf(a.Id))
		if err != nil {
			return nil, err
		}
		if mark == nil {
			ids = append(ids, a.Id)
		}
	}
	return ids, nil
}

// upgrade replaces the content of an outdated request, and keeps its state. It has no effect on a request that is up to date.
func upgrade(tx *fsm.Tx, req *pb.StoredApproval) (*pb.ApprovalRef, error) {
	ref := &pb.ApprovalRef{Id: req.Approval.GetId()}
	a, err := Find(tx, ref.Id)
	if err != nil {
		return nil, err
	}

	mark, err := upToDate.Get(tx, keyOf(a.Id))
	if err != nil {
		return nil, err
	}
	if mark != nil {
		return ref, nil
	}

	a.Needs = req.Approval.Needs
	a.Digest = req.Approval.Digest
	if a.State == req.Approval.State { // otherwise the reason belongs to a newer decision
		a.Reason = req.Approval.Reason
	}

	requests.PutNoCopy(tx, keyOf(a.Id), a)
	changes.PutNoCopy(tx, keyOf(a.Id), req.Change)
	upToDate.PutNoCopy(tx, keyOf(a.Id), ref)
	return ref, nil
}

func sweep(tx *fsm.Tx, key []byte) error {
	deleteRequest(tx, string(key[1:]))
	return nil
}

// decide moves a pending request to Applying or Rejected. Only one request is applied at a time, so a protected target
// cannot change between the check of its digest and the write.
func decide(tx *fsm.Tx, req *pb.ApprovalStep) (*pb.Approval, error) {
	list, err := allRequests(tx)
	if err != nil {
		return nil, err
	}

	a, err := Find(tx, req.Id)
	switch {
	case err != nil:
		return nil, err
	case a.State != Pending:
		return nil, fsm.Errorf(fsm.Conflict, "request %d is not pending: its state is %s", a.Id, a.State)
	case req.State == Applying && slices.ContainsFunc(list, func(other *pb.Approval) bool { return other.State == Applying }):
		return nil, fsm.Errorf(fsm.Exhausted, "another request is being applied: try again")
	}

	a.State, a.DecidedBy, a.DecidedAt, a.Reason = req.State, req.Person, &timestamppb.Timestamp{Seconds: nowSeconds(tx)}, req.Reason
	requests.PutNoCopy(tx, keyOf(a.Id), a)
	return a, nil
}

// finish stores the outcome of applying a request.
func finish(tx *fsm.Tx, req *pb.ApprovalStep) (*pb.Approval, error) {
	a, err := Find(tx, req.Id)
	if err != nil || a.State != Applying {
		return a, err
	}

	if a.State, a.Reason = req.State, req.Reason; a.State == Pending {
		a.DecidedBy = ""
		a.DecidedAt = nil
	}

	requests.PutNoCopy(tx, keyOf(a.Id), a)
	return a, nil
}

// load checks and stores a row of a backup.
func load(tx *fsm.Tx, _ fsm.Origin, key, value []byte) error {
	err := fsm.ErrCorrupt
	switch key[0] {
	case protections.Prefix:
		_, err = protections.Decode(value)
	case lastID.Prefix:
		_, err = lastID.Decode(value)
	case requests.Prefix:
		if a, decodeErr := requests.Decode(value); decodeErr == nil && a.ExpiresAt != nil && (a.State != Applying || a.DecidedAt != nil) {
			err = nil
		}
	case upToDate.Prefix:
		_, err = upToDate.Decode(value)
	case changes.Prefix:
		_, err = changes.Decode(value)
	}

	if err == nil {
		tx.Set(key, value)
	}
	return err
}
