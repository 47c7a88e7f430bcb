package logic

import (
	"errors"
	"fmt"
	"math"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

const maxTotalWeight = math.MaxInt32

// ErrBucket means that the bucketing value of a split or rollout has a type that cannot be hashed.
var ErrBucket = errors.New("the targetingKey or bucketing value must be a string or a number")

// Bucket maps the context to a bucket in [0, total), as fractional does. It hashes by's result, or the targeting key if by is nil.
// ok is false if there is nothing to hash.
func (m *Machine) Bucket(by *Rule, flagKey any, total int64) (bucket int64, ok bool) {
	m.reset(flagKey)
	var hash uint32

	switch {
	case by == nil:
		hash, ok = m.hashTargetingKey()
	case by.root.isCat():
		hash = m.hashCat(&by.root)
		ok = true
	default:
		hash, ok = m.hashValue(m.eval(&by.root))
	}
	return scale(hash, total), ok
}

// scale maps a hash to a bucket in [0, total).
func scale(hash uint32, total int64) int64 { return int64(hash) * total >> 32 }

func (n *node) isCat() bool { return n.op != nil && n.op.name == "cat" }

// fractional implements flagd's percentage split. Each share, a [variant, weight] pair, gets a range of buckets as large as its
// weight, and the hash of the bucketing value selects the bucket.
func (m *Machine) fractional(n *node) any {
	hash, shares, ok := m.splitArguments(n)
	if _, isObject := m.data.(map[string]any); !ok || (!isObject && !m.inRootScope()) {
		if m.tracing() {
			m.Trace.Addf("fractional has no bucketing value or targetingKey to split by")
		}
		return nil
	}

	var total int64
	for _, share := range shares {
		_, weight, ok := m.parseShare(share)
		if total += weight; !ok || total > maxTotalWeight {
			if m.tracing() {
				m.Trace.Addf("fractional cannot use the share %s", Describe(share))
			}
			return nil
		}
	}

	bucket := scale(hash, total)
	end := int64(0)
	for _, share := range shares {
		variant, weight, _ := m.parseShare(share)
		if end += weight; bucket < end {
			if m.tracing() {
				m.Trace.Addf("fractional puts the context in bucket %d of %d; %s has buckets %d to %d", bucket, total, Describe(variant), end-weight, end-1)
			}
			m.SplitVariant = variant
			return variant
		}
	}

	return nil
}

// splitArguments hashes the bucketing value of a fractional and returns the remaining arguments.
func (m *Machine) splitArguments(n *node) (hash uint32, shares []any, ok bool) {
	if n.args[0].isCat() {
		return m.hashCat(&n.args[0]), m.push(n.args[1:]), true
	}

	args := m.arguments(n)
	if len(args) == 0 {
		return 0, nil, false
	}

	if _, isShare := args[0].([]any); isShare {
		hash, ok = m.hashTargetingKey()
		return hash, args, ok
	}

	hash, ok = m.hashValue(args[0])
	return hash, args[1:], ok
}

// parseShare parses one [variant, weight] pair of a fractional. A missing weight is 1, and a negative one is 0.
func (m *Machine) parseShare(v any) (variant any, weight int64, ok bool) {
	pair, _ := v.([]any)
	if len(pair) == 0 {
		return nil, 0, false
	}

	variant = m.read(pair[0])
	if len(pair) == 1 || pair[1] == nil {
		return variant, 1, isScalar(variant)
	}

	n, isNumber := asNumber(m.read(pair[1]))
	if _, whole := n.magnitude(); !isNumber || !whole || n.f > maxTotalWeight {
		return nil, 0, false
	}
	return variant, int64(max(n.f, 0)), isScalar(variant)
}

// checkShares rejects constant arguments with which fractional can never choose a variant.
func checkShares(args []node, pointer string) error {
	var m Machine
	var total int64
	for i, arg := range args {
		if _, isShare := arg.value.([]any); arg.op != nil || (i == 0 && !isShare) {
			continue
		}
		_, weight, ok := m.parseShare(arg.value)
		if total += weight; !ok || total > maxTotalWeight {
			return jsonvalue.Errorf(jsonvalue.Element(pointer, i), "must be [variant, weight]; weights are whole numbers that add up to at most %d", maxTotalWeight)
		}
	}
	return nil
}

// hashTargetingKey hashes the flag key together with the targeting key. It returns false if the targeting key is empty.
func (m *Machine) hashTargetingKey() (uint32, bool) {
	key := m.bucketingText(m.lookup(TargetingKey))
	flag, _ := m.lookup(FlagKey).(string)
	b := m.hashBuf[:0]

	if m.OldSplit {
		b = append(append(b, flag...), key...)
	} else {
		b = appendString(appendString(appendHead(b, cborList, 2), flag), key)
	}
	return murmur3(b), key != ""
}

// bucketingText returns a string or a number as text, so that 42 and "42" get the same bucket. It returns "" for null.
func (m *Machine) bucketingText(v any) string {
	switch v.(type) {
	case bool, []any, map[string]any:
		m.Fail(fmt.Errorf("%w, not %s", ErrBucket, TypeOf(v)))
		return ""
	}
	return m.text(v)
}

// hashCat hashes the result of a "cat" operation without allocating a string for it.
func (m *Machine) hashCat(cat *node) uint32 {
	b := m.join(m.arguments(cat))
	if !m.OldSplit {
		b = appendString(m.hashBuf[:0], b)
	}
	return murmur3(b)
}

// hashValue hashes an explicit bucketing value. It returns false if there is nothing to hash.
func (m *Machine) hashValue(v any) (uint32, bool) {
	switch _, isList := v.([]any); {
	case m.OldSplit && v == nil:
		return m.hashTargetingKey()
	case m.OldSplit:
		return murmur3(append(m.hashBuf[:0], m.bucketingText(v)...)), true
	case isList:
		m.Fail(fmt.Errorf("%w, not a list", ErrBucket))
		return 0, false
	case v == nil:
		return 0, false
	}
	return murmur3(m.appendCBOR(m.hashBuf[:0], v)), true
}
