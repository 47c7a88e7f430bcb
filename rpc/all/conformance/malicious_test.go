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
	// never is true if the value is invalid for every field, so that a write must reject it.
	never bool
}

const hugeSize = 300_000 // more than a frame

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
	// sameValues maps the other encodings of integers to the kind with their values.
	sameValues = map[protoreflect.Kind]protoreflect.Kind{
		protoreflect.Sint32Kind: protoreflect.Int32Kind, protoreflect.Sfixed32Kind: protoreflect.Int32Kind, protoreflect.Fixed32Kind: protoreflect.Uint32Kind,
		protoreflect.Sint64Kind: protoreflect.Int64Kind, protoreflect.Sfixed64Kind: protoreflect.Int64Kind, protoreflect.Fixed64Kind: protoreflect.Uint64Kind,
	}
)

func valuesFor(f protoreflect.FieldDescriptor) []badValue {
	if f.Message() != nil && f.Message().FullName() == "google.protobuf.Timestamp" {
		return badTimes
	}
	if kind, ok := sameValues[f.Kind()]; ok {
		return badValues[kind]
	}
	return badValues[f.Kind()]
}

func (h badValue) reflected() protoreflect.Value {
	if m, ok := h.value.(proto.Message); ok {
		return protoreflect.ValueOfMessage(proto.Clone(m).ProtoReflect())
	}
	return protoreflect.ValueOf(h.value)
}

// mutation corrupts one field of a message.
type mutation struct {
	field, value string // for messages; nested fields have dots
	never        bool
	apply        func(protoreflect.Message)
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
		add := func(value string, never bool, apply func(protoreflect.Message)) {
			list = append(list, mutation{string(f.Name()), value, never, apply})
		}

		add("absent", false, func(m protoreflect.Message) { m.Clear(f) })
		if f.IsMap() {
			list = append(list, mapMutations(f)...)
			continue
		}

		for _, h := range valuesFor(f) {
			add(h.name, h.never, func(m protoreflect.Message) { set(m, f, h.reflected()) })
		}

		if f.IsList() {
			add("a long list", false, func(m protoreflect.Message) { repeatFirst(m.Mutable(f).List()) })
		}

		if f.Message() != nil && valuesFor(f) == nil && depth < maxDepth {
			for _, inner := range mutations(f.Message(), depth+1) {
				list = append(list, mutation{string(f.Name()) + "." + inner.field, inner.value, inner.never, func(m protoreflect.Message) {
					inner.apply(firstMessageIn(m, f))
				}})
			}
		}
	}

	return list
}

func mapMutations(f protoreflect.FieldDescriptor) (list []mutation) {
	for _, h := range valuesFor(f.MapKey()) {
		list = append(list, mutation{string(f.Name()), "a key that is " + h.name, h.never, func(m protoreflect.Message) {
			entries := m.Mutable(f).Map()
			entries.Set(h.reflected().MapKey(), entries.NewValue())
		}})
	}

	for _, h := range valuesFor(f.MapValue()) {
		list = append(list, mutation{string(f.Name()), "a value that is " + h.name, h.never, func(m protoreflect.Message) {
			key := f.MapKey().Default()
			if f.MapKey().Kind() == protoreflect.StringKind {
				key = protoreflect.ValueOfString("key")
			}
			m.Mutable(f).Map().Set(key.MapKey(), h.reflected())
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

// afterAttack is the number of samples that are sent after an attack, to exercise the rows that it left behind.
const afterAttack = 12

// checkMaliciousFields attacks the first successful sample of each operation, each in a fresh cluster.
func (sub subject) checkMaliciousFields(t *testing.T) {
	var attacked []string
	for i, s := range sub.samples {
		if s.fails() || slices.Contains(attacked, s.op) {
			continue
		}

		attacked = append(attacked, s.op)
		t.Run(s.op, func(t *testing.T) {
			sub.in(t, func(r *run) {
				r.each(r.samples[:i], r.plain)
				r.each(r.samples[i:i+1], r.attack)

				// Accepted mutations are now stored. They may change responses, but must not break anything.
				for _, later := range r.samples[i:min(i+afterAttack, len(r.samples))] {
					r.survives(later.place+", after the attack", r.send(call{sample: later, as: r.root}))
				}

				r.expireAll(s.place)
			})
		})
	}
}

func (r *run) survives(what string, got reply) {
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
		return m.never && !s.isTolerated(m.field)
	}

	for _, first := range []bool{true, false} {
		for _, m := range list {
			if mustReject(m) == first {
				r.try(s, m, first)
			}
		}
	}
}

// checkRoutingKeyRequired checks that a request for a single routing key is rejected if that key is missing.
func (r *run) checkRoutingKeyRequired(s *sample) {
	q, isRouted := r.request(s).(interface {
		proto.Message
		RoutingKey() string
	})
	if !isRouted || r.operation(s).Scope != serve.Named {
		return
	}

	m := q.ProtoReflect()
	for _, f := range targets(m.Descriptor()) {
		if m.Get(f).String() != q.RoutingKey() || s.isTolerated(string(f.Name())) {
			continue
		}

		m.Clear(f)
		if got := r.send(call{sample: s, as: r.root, message: q}); got.reason != serve.Invalid.Reason {
			r.t.Errorf("%s: %s without %s got %v, want INVALID: check the field with check.Name", s.place, s.op, f.Name(), got)
		}
		return
	}
}

// checkPageSizeLimit checks that a list operation accepts the maximum page size and rejects a larger one.
func (r *run) checkPageSizeLimit(s *sample) {
	q := r.request(s)
	f := q.ProtoReflect().Descriptor().Fields().ByName("page_size")
	if f == nil || s.isTolerated("page_size") {
		return
	}

	for size, want := range map[uint32]string{1000: "", 1001: serve.Invalid.Reason} {
		q.ProtoReflect().Set(f, protoreflect.ValueOfUint32(size))
		if got := r.send(call{sample: s, as: r.root, message: q}); got.reason != want {
			r.t.Errorf("%s: %s with page_size %d got %v, want the reason %q: use serve.PageSize", s.place, s.op, size, got, want)
		}
	}
}

// isTolerated reports whether a note says that a field may have any value.
func (s *sample) isTolerated(field string) bool {
	return slices.Contains(strings.Split(s.value(tolerates), ","), field)
}

func (r *run) try(s *sample, m mutation, mustReject bool) {
	what := fmt.Sprintf("%s: %s with %s %s", s.place, s.op, m.field, m.value)
	q := r.request(s)
	m.apply(q.ProtoReflect())

	send := func() { r.survives(what, r.send(call{sample: s, as: r.root, message: q})) }
	if !mustReject || !r.writes(s) {
		send()
		return
	}

	var got reply
	changed := r.changes(func() { got = r.send(call{sample: s, as: r.root, message: q}) })
	r.survives(what, got)

	// A batch rejects the item and executes the others.
	if changed && got.reason == "" && !strings.Contains(got.json, serve.Invalid.Reason) {
		r.t.Errorf("%s was executed: check the field with package serve/check, or note %s%s", what, tolerates, m.field)
	}
}

// attackBody replaces the body of an HTTP request.
func (r *run) attackBody(s *sample) {
	for _, body := range []string{"", "null", "[]", "{", `{"a":1e999}`, strings.Repeat("[", hugeSize), `"` + huge + `"`} {
		spoiled := *s
		spoiled.request = body
		r.survives(fmt.Sprintf("%s: %s with the body %.20s", s.place, s.op, body), r.send(call{sample: &spoiled, as: r.root}))
	}
}
