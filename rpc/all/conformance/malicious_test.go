package conformance

import (
	"fmt"
	"math"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// badValue is a value that a buggy or malicious client could send.
type badValue struct {
	name  string
	value any
	// alwaysInvalid is true if the value is invalid for every field, so that a write must reject it.
	alwaysInvalid bool
}

// hugeSize is more bytes than any field may have. It still fits into a frame, so that each field must enforce a limit of its own.
const hugeSize = 300_000

var (
	huge     = strings.Repeat("x", hugeSize)
	badTexts = []badValue{
		{"empty", "", false}, {"a path", "../..", false}, {"NUL", "a\x00b", false}, {"not UTF-8", "a\xffb", false},
		{"long", huge[:513], false}, {"huge", huge, true},
	}
	badValues = map[protoreflect.Kind][]badValue{
		protoreflect.StringKind: badTexts,
		protoreflect.BytesKind:  {{"empty", []byte{}, false}, {"garbage", []byte("\xff\x00{"), false}, {"huge", []byte(huge), true}},
		protoreflect.BoolKind:   {{"true", true, false}, {"false", false, false}},
		protoreflect.EnumKind:   {{"unknown", protoreflect.EnumNumber(9999), true}},
		protoreflect.Int32Kind:  {{"least", int32(math.MinInt32), false}, {"zero", int32(0), false}, {"most", int32(math.MaxInt32), false}},
		protoreflect.Int64Kind:  {{"least", int64(math.MinInt64), false}, {"zero", int64(0), false}, {"most", int64(math.MaxInt64), false}},
		protoreflect.Uint32Kind: {{"zero", uint32(0), false}, {"most", uint32(math.MaxUint32), false}},
		protoreflect.Uint64Kind: {{"zero", uint64(0), false}, {"most", uint64(math.MaxUint64), false}},
		protoreflect.FloatKind:  {{"negative", float32(-1), false}, {"NaN", float32(math.NaN()), true}, {"infinite", float32(math.Inf(1)), true}},
		protoreflect.DoubleKind: {
			{"negative", -1.0, false}, {"tiny", 1e-300, false}, {"vast", 1e300, false}, {"NaN", math.NaN(), true}, {"infinite", math.Inf(1), true},
		},
	}
	badTimes = []badValue{
		{"in the year 1", &timestamppb.Timestamp{Seconds: -62_135_596_800}, false},
		{"in the year 9999", &timestamppb.Timestamp{Seconds: serve.MaxTimestampMillis / 1000}, false},
		{"no time", &timestamppb.Timestamp{Seconds: math.MaxInt64, Nanos: -1}, true},
	}
	// equivalentKinds maps the zigzag and fixed-width integer kinds to the kind with the same range of values.
	equivalentKinds = map[protoreflect.Kind]protoreflect.Kind{
		protoreflect.Sint32Kind: protoreflect.Int32Kind, protoreflect.Sfixed32Kind: protoreflect.Int32Kind, protoreflect.Fixed32Kind: protoreflect.Uint32Kind,
		protoreflect.Sint64Kind: protoreflect.Int64Kind, protoreflect.Sfixed64Kind: protoreflect.Int64Kind, protoreflect.Fixed64Kind: protoreflect.Uint64Kind,
	}
)

func valuesFor(f protoreflect.FieldDescriptor) []badValue {
	if f.Message() != nil && f.Message().FullName() == "google.protobuf.Timestamp" {
		return badTimes
	}
	if kind, ok := equivalentKinds[f.Kind()]; ok {
		return badValues[kind]
	}
	return badValues[f.Kind()]
}

func (bad badValue) reflected() protoreflect.Value {
	if m, ok := bad.value.(proto.Message); ok {
		return protoreflect.ValueOfMessage(proto.Clone(m).ProtoReflect())
	}
	return protoreflect.ValueOf(bad.value)
}

// mutation corrupts one field of a message.
type mutation struct {
	field, value  string // descriptions for failure messages; field is a dotted path
	alwaysInvalid bool
	apply         func(protoreflect.Message)
}

const (
	maxDepth = 3
	longList = 2000
)

// mutations returns all ways to corrupt each field of a message, including fields that the sample does not set.
func mutations(d protoreflect.MessageDescriptor, depth int) []mutation {
	list := []mutation{{"an unknown field", "set", false, func(m protoreflect.Message) {
		m.SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 9999, protowire.VarintType), 1))
	}}}

	for i := range d.Fields().Len() {
		f := d.Fields().Get(i)
		add := func(value string, alwaysInvalid bool, apply func(protoreflect.Message)) {
			list = append(list, mutation{string(f.Name()), value, alwaysInvalid, apply})
		}

		add("absent", false, func(m protoreflect.Message) { m.Clear(f) })
		if f.IsMap() {
			list = append(list, mapMutations(f)...)
			continue
		}

		for _, bad := range valuesFor(f) {
			add(bad.name, bad.alwaysInvalid, func(m protoreflect.Message) { set(m, f, bad.reflected()) })
		}

		if f.IsList() {
			add("a long list", false, func(m protoreflect.Message) { repeatFirst(m.Mutable(f).List()) })
		}

		if f.Message() != nil && valuesFor(f) == nil && depth < maxDepth {
			for _, inner := range mutations(f.Message(), depth+1) {
				list = append(list, mutation{string(f.Name()) + "." + inner.field, inner.value, inner.alwaysInvalid, func(m protoreflect.Message) {
					inner.apply(firstMessageIn(m, f))
				}})
			}
		}
	}

	return list
}

func mapMutations(f protoreflect.FieldDescriptor) (list []mutation) {
	for _, bad := range valuesFor(f.MapKey()) {
		list = append(list, mutation{string(f.Name()), "a key that is " + bad.name, bad.alwaysInvalid, func(m protoreflect.Message) {
			entries := m.Mutable(f).Map()
			entries.Set(bad.reflected().MapKey(), entries.NewValue())
		}})
	}

	for _, bad := range valuesFor(f.MapValue()) {
		list = append(list, mutation{string(f.Name()), "a value that is " + bad.name, bad.alwaysInvalid, func(m protoreflect.Message) {
			key := f.MapKey().Default()
			if f.MapKey().Kind() == protoreflect.StringKind {
				key = protoreflect.ValueOfString("key")
			}
			m.Mutable(f).Map().Set(key.MapKey(), bad.reflected())
		}})
	}

	return list
}

func set(m protoreflect.Message, f protoreflect.FieldDescriptor, v protoreflect.Value) {
	if f.IsList() {
		m.Mutable(f).List().Append(v)
	} else {
		m.Set(f, v)
	}
}

func repeatFirst(list protoreflect.List) {
	if list.Len() == 0 {
		list.Append(list.NewElement())
	}

	for list.Len() < longList {
		v := list.Get(0)
		if m, ok := v.Interface().(protoreflect.Message); ok {
			v = protoreflect.ValueOfMessage(proto.Clone(m.Interface()).ProtoReflect())
		}
		list.Append(v)
	}
}

// firstMessageIn returns the message in a field, or the first one in its list. It creates one if there is none.
func firstMessageIn(m protoreflect.Message, f protoreflect.FieldDescriptor) protoreflect.Message {
	if !f.IsList() {
		return m.Mutable(f).Message()
	}

	list := m.Mutable(f).List()
	if list.Len() == 0 {
		list.AppendMutable()
	}
	return list.Get(0).Message()
}

// samplesAfterAttack is the number of samples that are sent after an attack, to exercise the rows that it left behind.
const samplesAfterAttack = 12

// checkMaliciousFields attacks the first successful sample of each operation, each in a fresh cluster.
func (sub subject) checkMaliciousFields(t *testing.T) {
	var attacked []string
	for i, s := range sub.samples {
		if s.expectsError() || slices.Contains(attacked, s.op) {
			continue
		}

		attacked = append(attacked, s.op)
		t.Run(s.op, func(t *testing.T) {
			sub.withCluster(t, func(r *run) {
				r.each(r.samples[:i], r.sendAndExpect)
				r.each(r.samples[i:i+1], r.attack)

				// Accepted mutations are now stored. They may change responses, but must not break anything.
				for _, later := range r.samples[i:min(i+samplesAfterAttack, len(r.samples))] {
					r.expectNoInternalError(later.location+", after the attack", r.send(call{sample: later, principal: r.root}))
				}

				r.expireAll(s.location)
			})
		})
	}
}

// expectNoInternalError fails the test if got is an internal error, which includes a panic.
func (r *run) expectNoInternalError(what string, got reply) {
	if got.reason == serve.Internal.Reason {
		r.t.Errorf("%s: got %s, want a response or a clear error", what, got)
	}
}

// attack sends a sample with each mutation in turn.
func (r *run) attack(s *sample) {
	if r.operation(s).HTTP {
		r.attackBody(s)
		return
	}

	r.checkRoutingKeyRequired(s)
	r.checkPageSizeLimit(s)
	list := mutations(r.request(s).ProtoReflect().Descriptor(), 1)

	// Send the mutations that must be rejected first, because an accepted request may consume the sample's target.
	mustReject := func(m mutation) bool {
		return m.alwaysInvalid && !s.isTolerated(m.field)
	}

	for _, rejectPass := range []bool{true, false} {
		for _, m := range list {
			if mustReject(m) == rejectPass {
				r.sendMutated(s, m, rejectPass)
			}
		}
	}
}

// checkRoutingKeyRequired checks that a request for a single routing key is rejected if that key is missing.
func (r *run) checkRoutingKeyRequired(s *sample) {
	req, isRouted := r.request(s).(interface {
		proto.Message
		RoutingKey() string
	})
	if !isRouted || r.operation(s).Scope != serve.Named {
		return
	}

	m := req.ProtoReflect()
	for _, f := range targets(m.Descriptor()) {
		if m.Get(f).String() != req.RoutingKey() || s.isTolerated(string(f.Name())) {
			continue
		}

		m.Clear(f)
		if got := r.send(call{sample: s, principal: r.root, message: req}); got.reason != serve.Invalid.Reason {
			r.t.Errorf("%s: %s without %s got %v, want INVALID: check the field with check.Name", s.location, s.op, f.Name(), got)
		}
		return
	}
}

// checkPageSizeLimit checks that a list operation accepts the maximum page size and rejects a larger one.
func (r *run) checkPageSizeLimit(s *sample) {
	req := r.request(s)
	f := req.ProtoReflect().Descriptor().Fields().ByName("page_size")
	if f == nil || s.isTolerated("page_size") {
		return
	}

	for size, want := range map[uint32]string{1000: "", 1001: serve.Invalid.Reason} {
		req.ProtoReflect().Set(f, protoreflect.ValueOfUint32(size))
		if got := r.send(call{sample: s, principal: r.root, message: req}); got.reason != want {
			r.t.Errorf("%s: %s with page_size %d got %v, want the reason %q: use serve.PageSize", s.location, s.op, size, got, want)
		}
	}
}

// isTolerated reports whether the sample has a "tolerates=" note for the field, which allows it any value.
func (s *sample) isTolerated(field string) bool {
	return slices.Contains(strings.Split(s.value(tolerates), ","), field)
}

// sendMutated sends a sample with one mutation. With mustReject set, a write that takes effect fails the test.
func (r *run) sendMutated(s *sample, m mutation, mustReject bool) {
	what := fmt.Sprintf("%s: %s with %s %s", s.location, s.op, m.field, m.value)
	req := r.request(s)
	m.apply(req.ProtoReflect())

	send := func() { r.expectNoInternalError(what, r.send(call{sample: s, principal: r.root, message: req})) }
	if !mustReject || !r.writes(s) {
		send()
		return
	}

	var got reply
	changed := r.changes(func() { got = r.send(call{sample: s, principal: r.root, message: req}) })
	r.expectNoInternalError(what, got)

	// A batch rejects the item and executes the others.
	if changed && got.reason == "" && !got.skipped && !strings.Contains(got.json, serve.Invalid.Reason) {
		r.t.Errorf("%s was executed: check the field with package serve/check, or note %s%s", what, tolerates, m.field)
	}
}

// attackBody sends an HTTP sample with a series of malformed bodies, none of which may cause an internal error.
func (r *run) attackBody(s *sample) {
	for _, body := range []string{"", "null", "[]", "{", `{"a":1e999}`, strings.Repeat("[", hugeSize), `"` + huge + `"`} {
		mutated := *s
		mutated.request = body
		r.expectNoInternalError(fmt.Sprintf("%s: %s with the body %.20s", s.location, s.op, body), r.send(call{sample: &mutated, principal: r.root}))
	}
}
