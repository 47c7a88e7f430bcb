package policy

import (
	"crypto/sha256"
	"encoding/binary"
	"maps"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// appendCounter appends the name of a counter: the policy number, followed by the index, length and value of each field in
// the scope. The hash of the name is the stored key, so the format must not change.
func (req *Request) appendCounter(b []byte, policy uint32, scope int) []byte {
	b = binary.BigEndian.AppendUint32(b, policy)
	for i, v := range req.values() {
		if scope&(1<<i) != 0 {
			b = append(binary.AppendUvarint(append(b, byte(i)), uint64(len(v))), v...)
		}
	}
	return b
}

// CounterName returns the name of the counter that p uses for this request.
func (req *Request) CounterName(p *catalog.Policy) []byte {
	scope, _ := scopeBits(p.Scope) // the scope of a policy is valid
	return req.appendCounter(nil, p.Number, scope)
}

// ParseCounter returns the key of the counter with the given name, and the policy number and client in that name, if
// present. It is safe to call on untrusted input.
func ParseCounter(name []byte) (key limits.Key, policy uint32, client string) {
	sum := sha256.Sum256(name)
	copy(key[:], sum[:])
	if len(name) < 5 { // four bytes of policy number and one of field index
		return key, 0, ""
	}

	policy = binary.BigEndian.Uint32(name)
	field := name[4]
	rest := name[5:]
	if size, n := binary.Uvarint(rest); field == 0 && n > 0 && size <= uint64(len(rest)-n) {
		client = string(rest[n:][:size])
	}
	return key, policy, client
}

// CountsByClient reports whether each counter of a policy belongs to one client.
func CountsByClient(p *catalog.Policy) bool { return strings.HasPrefix(p.Scope, dimNames[0]) }

// Owner returns a hash of client. If a policy's scope combines the client with other fields, shards index its counters by this
// hash, so that Reset can find all counters of a client.
func Owner(client string) limits.Owner {
	sum := sha256.Sum256([]byte(client))
	return limits.Owner(max(binary.BigEndian.Uint64(sum[:]), 1))
}

// ClientKeys returns the keys of a client's counters in all policies that count by the client alone.
func (r *Resolver) ClientKeys(client string) (keys []limits.Key) {
	idx, req, w := r.index.Load(), &Request{Client: client}, newWorkspace().(*workspace)
	for _, number := range slices.Sorted(maps.Keys(idx.byNumber)) {
		if rule := idx.byNumber[number]; rule.scope == dimClient {
			keys = append(keys, rule.key(req, w))
		}
	}
	return keys
}
