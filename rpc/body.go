package rpc

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"math"
	"net/http"
	"slices"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protopath"
	"google.golang.org/protobuf/reflect/protorange"
	"google.golang.org/protobuf/reflect/protoreflect"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// body wraps an HTTP request body. As the body is read, it reserves the memory that decoding will need. It also carries the
// URL's fields to the decoder. Only the handler's goroutine uses it.
type body struct {
	io.ReadCloser
	ctx       context.Context // carries the request's budget.Reservation and collects its warnings
	estimator jsonSizeEstimator
	reserved  int64 // bytes reserved so far
	rejection error // set when a reservation fails; every later Read returns it

	path   map[string]string // fields from the URL path
	query  map[string]string // the scopeFields that are present in the URL query
	method string            // the HTTP method

	resource protoreflect.MessageDescriptor // see routeTable.resource; nil unless the method is PUT
}

// mergeURLFields copies the query's scope fields into m. It returns an error if the body and the URL give a field different
// values.
func (b *body) mergeURLFields(m protoreflect.Message) error {
	for name, value := range b.query {
		f := m.Descriptor().Fields().ByName(protoreflect.Name(name))
		if m.Has(f) && m.Get(f).String() != value {
			return fmt.Errorf("%s is %q in the query but %q in the body: remove one of them", name, value, m.Get(f).String())
		}
		m.Set(f, protoreflect.ValueOfString(value))
	}

	for name, value := range b.path {
		f := m.Descriptor().Fields().ByName(protoreflect.Name(name))
		if f != nil && m.Has(f) && m.Get(f).String() != value {
			return fmt.Errorf("%s is %q in the path but %q in the body: remove it from the body", name, value, m.Get(f).String())
		}
	}
	return nil
}

// Read implements io.Reader.
func (b *body) Read(p []byte) (int, error) {
	if b.rejection != nil {
		return 0, b.rejection
	}

	n, err := b.ReadCloser.Read(p)
	if tooLarge, ok := errors.AsType[*http.MaxBytesError](err); ok {
		return n, fmt.Errorf("%w: the limit is %d bytes; split the request", err, tooLarge.Limit)
	}
	b.estimator.scan(p[:n])

	b.rejection = b.reserve()
	if b.rejection != nil {
		_, _ = io.Copy(io.Discard, b.ReadCloser) // many clients read the response only after sending the whole body
		return 0, b.rejection
	}
	return n, err
}

// reserve grows the request's reservation to cover the current size estimate.
func (b *body) reserve() error {
	if b.estimator.items > codec.MaxItems {
		return serve.Invalidf("the body is too large: %v", codec.ErrTooManyItems)
	}

	needed := b.estimator.memory()
	more := needed - b.reserved
	if more <= 0 {
		return nil
	}

	// Once the body is large, reserve in increments that the budget classifies as large. Otherwise a large body could take, piece by
	// piece, the memory that is set aside for small requests.
	if needed > budget.MaxSmallReservation {
		more = max(more, 2*budget.MaxSmallReservation)
	}

	b.reserved += more
	return budget.FromContext(b.ctx).Reserve(b.ctx, more)
}

// jsonBody encodes and decodes the bodies of the REST API, with the custom representations that data types define through serve.JSON.
// Decoding is strict: it rejects what protobuf would silently drop or round, and a body that contradicts the URL.
type jsonBody struct {
	types       []serve.Type
	largeBodies pacer
}

// largeBodyBytes is the size from which decoding a body takes long enough to delay small requests. Such bodies go through a pacer.
const largeBodyBytes = 32 << 10

// encode returns the JSON of a response.
func (j jsonBody) encode(m proto.Message) ([]byte, error) {
	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m)
	for i := range j.types {
		if form := j.types[i].JSON; form != nil && err == nil {
			text, err = form.Rewrite(m, text)
		}
	}
	return text, err
}

// decode reads the JSON of a request into m. An empty body is like an empty object.
func (j jsonBody) decode(r io.Reader, m proto.Message) error {
	text, err := io.ReadAll(r)
	if err != nil {
		return err
	}
	if len(bytes.TrimSpace(text)) == 0 {
		text = []byte("{}")
	}

	if len(text) >= largeBodyBytes {
		release := j.largeBodies.acquire()
		defer release()
	}

	b, ok := r.(*body)
	if !ok {
		b = &body{}
	}

	decoder := bodyDecoder{j.types, b.method}
	err = decoder.decodeRequest(text, m)
	if err != nil && b.resource != nil && json.Valid(text) {
		err = decoder.decodeRequest(b.responseAsRequest(text, m.ProtoReflect()), m)
	}
	if err != nil {
		return err
	}
	return b.mergeURLFields(m.ProtoReflect())
}

// neverIgnored lists the fields of responses that a PUT cannot take, and whose value would be lost if it ignored them.
var neverIgnored = []protoreflect.Name{
	"Webhook.paused", "Receiver.paused", "ExperimentResults.experiment", "ListClientsResponse.clients",
}

// responseAsRequest converts the JSON of b.resource, which a client has read and sends back, to the JSON of the request m. It drops
// output-only members with a warning, and leaves unknown ones for the decoder to reject.
func (b *body) responseAsRequest(text []byte, m protoreflect.Message) []byte {
	var members, ignored []string
	isResponse := false
	for name, value := range gjson.ParseBytes(text).ForEach {
		f := cmp.Or(b.resource.Fields().ByTextName(name.Str), b.resource.Fields().ByJSONName(name.Str))
		isSet := value.Type != gjson.Null && value.Type != gjson.False
		switch {
		case f == nil || fieldNamed(m, name.Str) != nil, isSet && slices.Contains(neverIgnored, b.resource.Name()+"."+f.Name()):
			members = append(members, name.Raw+":"+value.Raw)
		case f.Message() == m.Descriptor(): // the response wraps the request, as a queue wraps its settings
			if !value.IsObject() {
				return text
			}
			isResponse = true
			for name, value := range value.ForEach {
				members = append(members, name.Raw+":"+value.Raw)
			}
		case name.Str == "revision" && value.Raw != "0": // the put is conditional, as for resources whose request has a revision
			isResponse = true
			members = append(members, `"expected_revision":`+value.Raw)
		default:
			isResponse = true
			ignored = append(ignored, name.Str)
		}
	}

	if !isResponse {
		return text
	}

	if len(ignored) > 0 {
		serve.Warnf(b.ctx, "these fields are output-only and were ignored: %s", strings.Join(ignored, ", "))
	}
	slices.Sort(members) // the wrapper and the request both have the resource's name
	return []byte("{" + strings.Join(slices.Compact(members), ",") + "}")
}

// bodyDecoder decodes the JSON of one request.
type bodyDecoder struct {
	types  []serve.Type
	method string // the HTTP method
}

// decodeRequest decodes a whole body. In a batch, an item that cannot be decoded does not fail the request.
func (d bodyDecoder) decodeRequest(text []byte, m proto.Message) error {
	err := d.decode(text, m)
	if err == nil {
		return nil
	}
	if !json.Valid(serve.ReplaceNonFinite(text, "null")) {
		return err
	}

	// gjson can delimit items that contain invalid Unicode or an invalid number, but it recognizes NaN as a number only by a sign.
	object := gjson.ParseBytes(serve.ReplaceNonFinite(text, "-NaN"))
	repaired, changed := d.replaceBadItems(object, m.ProtoReflect())
	if !changed {
		return err
	}
	return d.decode([]byte(repaired), m)
}

// decode decodes a request, or one item of a batch.
func (d bodyDecoder) decode(text []byte, m proto.Message) error {
	if err := d.unmarshal(text, m); err != nil {
		return err
	}
	return checkGivenFields(gjson.ParseBytes(text), m.ProtoReflect(), d.method)
}

func (d bodyDecoder) unmarshal(text []byte, m proto.Message) error {
	// Some strings in a rate limit check come from the very clients that are being limited. If invalid characters made the check fail,
	// a service that fails open would let those clients bypass the limit.
	switch m.(type) {
	case *limitspb.CheckRequest, *limitspb.ReserveRequest:
		text = serve.SanitizeJSON(text)
	}

	for i := range d.types {
		if form := d.types[i].JSON; form != nil {
			if decode := form.Decoder(m); decode != nil {
				return decode(text)
			}
		}
	}

	if err := protojson.Unmarshal(text, m); err != nil {
		if syntaxErr := json.Unmarshal(text, new(json.RawMessage)); syntaxErr != nil {
			return fmt.Errorf("the body is not JSON: %w", syntaxErr)
		}
		if strings.Contains(err.Error(), "google.protobuf.Timestamp value") {
			err = fmt.Errorf("%w: use a time with its zone, such as 2026-01-31T00:00:00Z", err)
		}
		return jsonerror.Explain(err, text, m)
	}

	if err := exact.CheckJSON(text); err != nil && mayRound(m.ProtoReflect()) {
		return err
	}
	return nil
}

// checkGivenFields compares a JSON object with m, into which it has been decoded, to find the values that decoding has turned into absent
// fields. It rejects null where rejectsNull says so, and a zero value in a field with the option nonzero. If m has a field "clear", an
// empty list or map adds its field's name to it instead, and so does null in a PATCH. method is empty for a nested message.
func checkGivenFields(object gjson.Result, m protoreflect.Message, method string) error {
	clearField := m.Descriptor().Fields().ByName("clear")
	for name, value := range object.ForEach {
		f := fieldNamed(m, name.Str)
		if f == nil || f == clearField { // a member without a field belongs to a custom representation
			continue
		}

		isNull := value.Type == gjson.Null
		clears := f.IsList() || f.IsMap()
		if isNull {
			clears = method == http.MethodPatch
		}

		switch {
		case m.Has(f):
			if err := checkNested(value, f, m.Get(f)); err != nil {
				return err
			}
		case clearField != nil && clears:
			m.Mutable(clearField).List().Append(protoreflect.ValueOfString(f.TextName()))
		case isNull && rejectsNull(f, method, clearField != nil):
			return fmt.Errorf("%s is null: give it a value, or leave it out", name.Str)
		case proto.GetExtension(f.Options(), options.E_Nonzero).(bool):
			return fmt.Errorf("%s is empty or 0: give it another value, or leave it out", name.Str)
		}
	}
	return nil
}

// checkNested calls checkGivenFields for the messages in the field f.
func checkNested(given gjson.Result, f protoreflect.FieldDescriptor, decoded protoreflect.Value) error {
	if !isAPIMessage(f) {
		return nil
	}
	if !f.IsList() {
		return checkGivenFields(given, decoded.Message(), "")
	}

	for i, item := range given.ForEach {
		if err := checkGivenFields(item, decoded.List().Get(int(i.Num)).Message(), ""); err != nil {
			return fmt.Errorf("%s[%d]: %w", f.TextName(), int(i.Num), err)
		}
	}
	return nil
}

// rejectsNull reports whether reading null as an absent field f could change the effect of a request in a way that the client does not
// expect. hasClear is true if the message of f has a field "clear".
func rejectsNull(f protoreflect.FieldDescriptor, method string, hasClear bool) bool {
	switch {
	case method == http.MethodPatch || proto.GetExtension(f.Options(), options.E_Nonzero).(bool):
		return true
	case f.Name() == "dry_run": // the change would be made
		return true
	case strings.HasPrefix(f.TextName(), "if_"), f.Name() == "keep_ttl": // the condition or the expiry would be dropped
		return true
	case f.Message() != nil && !f.IsList() && !f.IsMap(): // responses have null for an unset time or object
		return false
	case method == http.MethodPut && hasClear: // a partial update: the client may expect null to remove the setting
		return true
	case f.Kind() == protoreflect.StringKind || f.Kind() == protoreflect.BytesKind:
		return false
	case method == http.MethodPut && isNumber(f) && !f.HasPresence(): // a quota would become 0, which means "unlimited"
		return true
	}

	// A delta, a bound or a condition. JavaScript encodes NaN as null.
	return f.HasPresence() && !proto.GetExtension(f.Options(), options.E_Nullable).(bool)
}

// isNumber reports whether f holds a single integer or floating-point number.
func isNumber(f protoreflect.FieldDescriptor) bool {
	switch f.Default().Interface().(type) {
	case int32, int64, uint32, uint64, float32, float64:
		return true
	}
	return false
}

// replaceBadItems returns the JSON object of m with a placeholder for each item of a batch that cannot be decoded, and with the errors
// of those items in the member "unreadable". A message is a batch if it has that field, and its first list holds the items. The
// result omits the member "warnings".
func (d bodyDecoder) replaceBadItems(object gjson.Result, m protoreflect.Message) (_ string, changed bool) {
	if !object.IsObject() {
		return object.Raw, false
	}

	var members []string
	for name, value := range object.ForEach {
		text := value.Raw
		replaced := false
		switch f := fieldNamed(m, name.Str); {
		case name.Str == "warnings": // the client sends back a response
			changed = true
			continue
		case name.Str == "unreadable" && batchList(m) != nil: // it would duplicate the member that is added below
			continue
		case f == nil || len(members) == m.Descriptor().Fields().Len(): // an unknown or duplicate member fails the request anyway
			return object.Raw, false
		case f == batchList(m) && value.IsArray():
			items, unreadable := d.decodeItems(value, m.NewField(f).List())
			if replaced = len(unreadable) > 0; replaced {
				reasons, _ := json.Marshal(unreadable) // cannot fail with this type
				text = fmt.Sprintf(`[%s],"unreadable":%s`, strings.Join(items, ","), reasons)
			}
		case isAPIMessage(f) && !f.IsList():
			text, replaced = d.replaceBadItems(value, m.NewField(f).Message())
		}

		members = append(members, name.Raw+":"+text)
		changed = changed || replaced
	}
	return "{" + strings.Join(members, ",") + "}", changed
}

// decodeItems tries to decode each item of a JSON array as an element of list, which holds messages or strings. It returns the JSON of
// the items, with placeholders for the bad ones, and their errors by index. It returns nothing if the array is longer than any batch.
func (d bodyDecoder) decodeItems(array gjson.Result, list protoreflect.List) (items []string, unreadable map[int]string) {
	if array.Get("#").Int() > codec.MaxItems {
		return nil, nil
	}

	unreadable = make(map[int]string)
	for _, item := range array.ForEach {
		text := item.Raw
		if m, isMessage := list.NewElement().Interface().(protoreflect.Message); isMessage {
			if err := d.decode([]byte(text), m.Interface()); err != nil {
				unreadable[len(items)] = fmt.Sprintf("%.300v", err)
				text = "{}"
			}
		} else if item.Type != gjson.String || !jsontext.Value(text).IsValid() {
			unreadable[len(items)] = "it is not a string of valid Unicode"
			text = `""`
		}
		items = append(items, text)
	}
	return items, unreadable
}

// batchList returns the field that holds the items of m, or nil if m is not a batch.
func batchList(m protoreflect.Message) protoreflect.FieldDescriptor {
	fields := m.Descriptor().Fields()
	for i := range fields.Len() {
		if fields.Get(i).IsList() && fields.ByName("unreadable") != nil {
			return fields.Get(i)
		}
	}
	return nil
}

// fieldNamed returns the field of m for the name of a JSON member, or nil.
func fieldNamed(m protoreflect.Message, name string) protoreflect.FieldDescriptor {
	fields := m.Descriptor().Fields()
	return cmp.Or(fields.ByTextName(name), fields.ByJSONName(name))
}

// isAPIMessage reports whether f holds messages of this API, as opposed to scalars, a map or a well-known type such as Struct.
func isAPIMessage(f protoreflect.FieldDescriptor) bool {
	return f.Message() != nil && !f.IsMap() && f.Message().ParentFile().Package() != "google.protobuf"
}

// mayRound reports whether a decoded request contains a float64 large enough to be a rounded integer. It ignores 64-bit
// integer fields, which are exact.
func mayRound(m protoreflect.Message) (found bool) {
	const exactUpTo = 1 << 53
	_ = protorange.Range(m, func(at protopath.Values) error { // fails only if the callback does
		if number, ok := at.Index(-1).Value.Interface().(float64); ok && math.Abs(number) >= exactUpTo {
			found = true
		}
		return nil
	})
	return found
}
