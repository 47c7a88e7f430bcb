// Package catalog is the state machine of Raft group 0, which has a replica on every node. It stores the members of the
// cluster, the replicas of each shard, and the configuration that every node needs: rate-limit policies with their
// assignments, session policies, and the settings of other data types.
//
// Records are stored as the JSON encoding of the structs in this package. They are few and change rarely, and JSON lets
// newer versions add fields without a new format. A replica stops when it reads an unknown field, because ignoring the
// field would make its state diverge.
package catalog

import (
	"bytes"
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// TypeID is the data type's number.
const TypeID = 2

// Operation numbers, used in the log.
const (
	OpBootstrap    = 1
	OpPutNode      = 2
	OpAddReplica   = 3
	OpSetReplica   = 4
	OpCreatePolicy = 5
	OpUpdatePolicy = 6
	OpDeletePolicy = 7
	OpAssign       = 8
	OpUnassign     = 9
	OpPutDomain    = 10

	OpPutSessionPolicy = 11

	OpSetNode    = 12
	OpSetCluster = 13

	OpEditSetting = 14
	OpStoreTotal  = 15

	OpBeginSplit  = 16
	OpFinishSplit = 17

	OpSetLeaderZone = 18
	OpSetNoLeaders  = 19
	OpPinLeader     = 20

	OpHashAPIKeys = 21

	OpGetPolicy    = 64
	OpListPolicies = 65
	OpListClients  = 66
	OpHistory      = 67
	OpTopology     = 68
	OpEvents       = 69
)

// Type returns the catalog's data type. kinds lists the data type that owns each kind of Setting, and must be the same on all
// replicas.
func Type(kinds ...SettingOwner) fsm.Type {
	owners := SettingOwners(kinds)
	return fsm.Type{
		ID:   TypeID,
		Name: "catalog",
		Ops: []fsm.Op{
			fsm.Command(OpBootstrap, "bootstrap", bootstrap),
			fsm.Command(OpPutNode, "put_node", putNode),
			fsm.Command(OpAddReplica, "add_replica", addReplica),
			fsm.Command(OpSetReplica, "set_replica", setReplica),
			fsm.Command(OpCreatePolicy, "create_policy", fencedBy(limitsID, createPolicy)),
			fsm.Command(OpUpdatePolicy, "update_policy", fencedBy(limitsID, updatePolicy)),
			fsm.Command(OpDeletePolicy, "delete_policy", fencedBy(limitsID, deletePolicy)),
			fsm.Command(OpAssign, "assign", fencedBy(limitsID, assign)),
			fsm.Command(OpUnassign, "unassign", fencedBy(limitsID, unassign)),
			fsm.Command(OpPutDomain, "put_domain", fencedBy(limitsID, putDomain)),
			fsm.Command(OpPutSessionPolicy, "put_session_policy", fencedBy(sessionsID, putSessionPolicy)),
			fsm.Command(OpSetNode, "set_node", setNode),
			fsm.Command(OpSetCluster, "set_cluster", setCluster),
			fsm.Command(OpEditSetting, "edit_setting", owners.editSetting),
			fsm.Command(OpStoreTotal, "store_total", fencedBy(limitsID, storeTotal)),
			fsm.Command(OpBeginSplit, "begin_split", beginSplit),
			fsm.Command(OpFinishSplit, "finish_split", finishSplit),
			fsm.Command(OpSetLeaderZone, "set_leader_zone", setLeaderZone).Since(fsm.HealthLevel),
			fsm.Command(OpSetNoLeaders, "set_no_leaders", setNoLeaders).Since(fsm.HealthLevel),
			fsm.Command(OpPinLeader, "pin_leader", pinLeader).Since(fsm.HealthLevel),
			fsm.Command(OpHashAPIKeys, "hash_api_keys", fencedBy(limitsID, hashAPIKeys)).Since(FieldsLevel),
			fsm.QueryOp(OpGetPolicy, "get_policy", getPolicy),
			fsm.QueryOp(OpListPolicies, "list_policies", listPolicies),
			fsm.QueryOp(OpListClients, "list_clients", listClients),
			fsm.QueryOp(OpHistory, "history", history),
			fsm.QueryOp(OpTopology, "topology", topology),
			fsm.QueryOp(OpEvents, "events", events),
		},
		Check:        check,
		Load:         owners.load,
		Rewind:       rewind,
		RestoreHooks: owners.restoreHooks(),
	}
}

// Body encodes a request or response as JSON.
type Body[T any] struct{ V T }

// Call returns a call of the catalog operation op with the request v.
func Call[T any](op uint8, v T) fsm.Call {
	return fsm.Call{Type: TypeID, Op: op, Body: Body[T]{v}.Append(nil)}
}

// Append appends the JSON encoding of b.V to dst.
func (b Body[T]) Append(dst []byte) []byte {
	text, err := json.Marshal(b.V)
	if err != nil {
		panic(fmt.Sprintf("catalog: %T has a field that JSON cannot hold: %v", b.V, err))
	}
	return append(dst, text...)
}

// Decode decodes JSON. Unknown fields are an error.
func (b *Body[T]) Decode(text []byte) error {
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	if err := d.Decode(&b.V); err != nil {
		return fmt.Errorf("%w: %T: %w", fsm.ErrCorrupt, b.V, err)
	}

	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return fmt.Errorf("%w: %T: trailing data", fsm.ErrCorrupt, b.V)
	}
	return nil
}

// Decode decodes a response.
func Decode[T any](text []byte) (T, error) {
	var b Body[T]
	err := b.Decode(text)
	return b.V, err
}

// Prefixes of stored keys, relative to the data type. The comments say what follows the prefix.
const (
	keyCluster       = "c"
	prefixNode       = "n" // node id
	prefixShard      = "s" // shard number
	prefixPolicy     = "p" // policy number
	prefixName       = "m" // name of a policy; the value is its number
	prefixAssignment = "a" // client, 0, policy number
	prefixClients    = "b" // policy number, client; no value
	prefixChange     = "f" // index in the ring buffer of changes
	prefixHistory    = "h" // policy number, audit entry number
	prefixDomain     = "e" // domain of Envoy's rate limit service

	prefixSessionPolicy = "t" // session type

	prefixEvent = "v" // index in the ring buffer of events

	prefixSetting     = "g" // kind, 0, name
	prefixSettingKind = "k" // kind

	prefixTotal = "l" // common prefix of the keys of a List; the value is the list's length
)

// numberedKey returns prefix followed by n in big-endian order, so that keys sort numerically.
func numberedKey(prefix string, n uint32) []byte {
	return binary.BigEndian.AppendUint32([]byte(prefix), n)
}

// prefixEnd returns the exclusive upper bound of the keys that begin with prefix.
func prefixEnd(prefix []byte) []byte {
	end := bytes.Clone(prefix)
	end[len(end)-1]++ // no prefix ends in 0xff: numbers are small, and names are text
	return end
}

// get returns the record stored under key. found is false if there is none.
func get[T any](r kv.Reader, key []byte) (v T, found bool, err error) {
	text, err := r.Get(key)
	if errors.Is(err, kv.ErrNotFound) {
		return v, false, nil
	}
	if err != nil {
		return v, false, fmt.Errorf("read catalog: %w", err)
	}

	v, err = Decode[T](text)
	return v, err == nil, err
}

func set[T any](tx *fsm.Tx, key []byte, v T) { tx.Set(key, Body[T]{v}.Append(nil)) }

// each calls f for the records with keys in [lower, upper) until f returns false.
func each[T any](r kv.Reader, lower, upper []byte, f func(key []byte, v T) bool) error {
	it, err := r.Iter(lower, upper)
	if err != nil {
		return fmt.Errorf("read catalog: %w", err)
	}
	defer it.Close()

	for it.Next() {
		v, err := Decode[T](it.Value())
		if err != nil {
			return err
		}
		if !f(it.Key(), v) {
			return nil
		}
	}

	return it.Err()
}

// between returns the records with keys in [lower, upper), or nil if there are none.
func between[T any](r kv.Reader, lower, upper []byte) (list []T, err error) {
	err = each(r, lower, upper, func(_ []byte, v T) bool {
		list = append(list, v)
		return true
	})
	return list, err
}

// under returns the records whose keys begin with prefix, or nil if there are none.
func under[T any](r kv.Reader, prefix string) ([]T, error) {
	return between[T](r, []byte(prefix), prefixEnd([]byte(prefix)))
}

// Empty is the body of a request or response without content.
type Empty struct{}
