package cli

import (
	"encoding/csv"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/internal/bytesize"
)

// field is a request field that an argument or a flag sets. It implements pflag.Value.
type field struct {
	protoreflect.FieldDescriptor
	message protoreflect.Message
	outer   *field // the field that contains message, or nil if message is the request
	empty   bool   // the user set the field to ""
	seconds bool   // the field is a duration in seconds
	isFlag  bool   // the field is set by a flag rather than by a positional argument
}

func newField(m protoreflect.Message, name string) *field {
	if first, rest, nested := strings.Cut(name, "."); nested {
		outer := newField(m, first)
		f := newField(m.NewField(outer.FieldDescriptor).Message(), rest)
		f.outer = outer
		return f
	}

	d := m.Descriptor().Fields().ByName(protoreflect.Name(name))
	if d == nil {
		panic(fmt.Sprintf("message %s has no field %s", m.Descriptor().FullName(), name))
	}
	return &field{FieldDescriptor: d, message: m}
}

// flagName derives the flag's name from the field's name, by the rules described at RPCCommand.Flags.
func (f *field) flagName() string {
	name := strings.TrimSuffix(string(f.Name()), "_ms")
	if event, ok := strings.CutSuffix(name, "_at"); ok {
		name = event + "_in"
	}
	if f.outer != nil {
		name = f.outer.flagName() + "_" + name
	}
	return strings.ReplaceAll(name, "_", "-")
}

// String implements pflag.Value. There is no default to show: the server decides what a missing field means.
func (f *field) String() string { return "" }

// Type implements pflag.Value.
func (f *field) Type() string {
	switch name := string(f.Name()); {
	case f.IsMap():
		return "NAME=VALUE"
	case f.IsList() && f.Message() != nil:
		return "NAME=VALUE,..."
	case f.IsList():
		return f.Kind().String() + "s"
	case f.Kind() == protoreflect.EnumKind:
		return strings.Join(enumNames(f.Enum()), "|")
	case strings.HasSuffix(name, "_at_ms") || isTimestamp(f):
		return "time"
	case f.seconds || strings.HasSuffix(name, "_ms"):
		return "duration"
	case strings.HasSuffix(name, "_bytes") && f.Kind() != protoreflect.BytesKind:
		return "size"
	}

	return f.Kind().String()
}

func isTimestamp(f protoreflect.FieldDescriptor) bool {
	return f.Message() != nil && f.Message().FullName() == "google.protobuf.Timestamp"
}

// isSize reports whether a field with this name is a number of bytes.
func isSize(name string) bool { return name == "size" || strings.HasSuffix(name, "_bytes") }

// Set implements pflag.Value. It replaces the field's value, or adds an element if the field is a list or a map.
func (f *field) Set(text string) error {
	f.empty = text == ""
	if f.Kind() != protoreflect.BytesKind && !utf8.ValidString(text) { // JSON would replace invalid bytes, making distinct names equal
		return errors.New("not UTF-8")
	}

	value, err := f.value(text)
	if err != nil {
		return err
	}

	// Round-trip through JSON, so that protojson does the type conversion for every kind of field.
	b, err := json.Marshal(map[string]any{string(f.Name()): value})
	if err != nil {
		return err
	}

	m := f.message.New().Interface()
	if err := protojson.Unmarshal(b, m); err != nil {
		return fmt.Errorf("not of type %s", f.Type()) // protojson's error is about JSON, which the user did not write
	}
	if f.outer != nil { // the nested message is absent until a flag sets one of its fields
		f.message = f.outer.message.Mutable(f.outer.FieldDescriptor).Message()
	}
	if !f.IsList() && !f.IsMap() {
		f.message.Clear(f.FieldDescriptor)
	}

	proto.Merge(f.message.Interface(), m)
	return nil
}

// value converts the text of a flag to the field's JSON value.
func (f *field) value(text string) (any, error) {
	switch f.Type() {
	case "NAME=VALUE":
		name, value, ok := strings.Cut(text, "=")
		if !ok || name == "" {
			return nil, errors.New("use NAME=VALUE")
		}
		return map[string]string{name: value}, nil
	case "NAME=VALUE,...":
		m, err := parsePairs(text, f.Message().Fields())
		return []any{m}, err
	case "bool":
		return strconv.ParseBool(text)
	case "bytes":
		if path, ok := strings.CutPrefix(text, "@"); ok {
			return ReadFile(path)
		}
		return []byte(text), nil
	case "size":
		var size bytesize.Size
		err := size.Set(text)
		return int(size), err
	case "duration":
		if _, err := strconv.ParseFloat(text, 64); err == nil && !f.seconds && text != "0" { // ambiguous: the API uses milliseconds
			return nil, errors.New("add a unit, as in 500ms or 24h")
		}

		var d Duration
		if err := d.Set(text); err != nil || d < 0 {
			return nil, errInvalidDuration
		}
		if f.seconds {
			return time.Duration(d).Seconds(), nil
		}
		return time.Duration(d).Milliseconds(), nil
	case "time":
		name := string(f.Name())
		at, err := ParseTime(text, strings.HasSuffix(name, "_after") || strings.HasSuffix(name, "_before"))
		if f.Message() != nil {
			return at, err
		}
		return at.UnixMilli(), err
	}

	if f.IsList() && f.isFlag && text != "" { // comma-separated, like pflag's slice flags
		return csv.NewReader(strings.NewReader(text)).Read()
	}
	if f.IsList() {
		return []string{text}, nil
	}
	return text, nil // protojson also accepts numbers and enums as strings
}

// ReadFile reads a file, or standard input if path is "-".
func ReadFile(path string) ([]byte, error) {
	if path == "-" {
		return io.ReadAll(os.Stdin)
	}
	return os.ReadFile(path)
}

// parsePairs parses NAME=VALUE,NAME=VALUE. The last field of the message takes the rest of the text, so it may contain commas.
func parsePairs(text string, fields protoreflect.FieldDescriptors) (map[string]string, error) {
	var names []string
	for i := range fields.Len() {
		names = append(names, string(fields.Get(i).Name()))
	}

	m := make(map[string]string)
	for text != "" {
		name, rest, ok := strings.Cut(text, "=")
		switch {
		case !ok || !slices.Contains(names, name):
			return nil, fmt.Errorf("use NAME=VALUE,NAME=VALUE with the names %s", strings.Join(names, ", "))
		case name == names[len(names)-1]:
			m[name], text = rest, ""
		default:
			m[name], text, _ = strings.Cut(rest, ",")
		}
	}

	return m, nil
}

// ParseDuration is like time.ParseDuration, but also accepts a number of days, such as 7d.
func ParseDuration(text string) (time.Duration, error) {
	if number, ok := strings.CutSuffix(text, "d"); ok {
		days, err := strconv.ParseUint(number, 10, 16) // 16 bits cannot overflow a Duration
		return time.Duration(days) * 24 * time.Hour, err
	}
	return time.ParseDuration(text)
}

// ParseTime parses an RFC 3339 time, a date in UTC, or a duration relative to now. A duration is subtracted from now if past is true,
// and added otherwise.
func ParseTime(text string, past bool) (time.Time, error) {
	if d, err := ParseDuration(text); err == nil && d > 0 {
		if past {
			d = -d
		}
		return time.Now().Add(d), nil
	}

	if at, err := time.Parse(time.DateOnly, text); err == nil {
		return at, nil
	}

	at, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return at, errors.New("use a duration such as 24h or 7d, a date, or a time such as 2026-01-31T00:00:00Z")
	}
	return at, nil
}

func enumNames(e protoreflect.EnumDescriptor) (names []string) {
	for i := range e.Values().Len() {
		names = append(names, string(e.Values().Get(i).Name()))
	}
	return names
}

// fieldText formats a field's JSON value for a table. The field decides the format, because a key or a title may look like anything.
func fieldText(f protoreflect.FieldDescriptor, value any) string {
	switch value.(type) {
	case nil:
		return ""
	case []any, map[string]any:
		b, _ := json.Marshal(value) // cannot fail: value was decoded from JSON
		return string(b)
	}

	// Control characters could break the table or inject terminal escapes, and spaces at either end would be invisible.
	text := fmt.Sprint(value)
	if strings.ContainsFunc(text, unicode.IsControl) || text != strings.TrimSpace(text) {
		return strconv.Quote(text)
	}

	if at, err := time.Parse(time.RFC3339, text); err == nil && isTimestamp(f) {
		return at.Format(time.RFC3339) // without fractions of a second
	}

	name := string(f.Name())
	if bytes, err := strconv.ParseFloat(text, 64); err == nil && bytes > 0 && isSize(name) {
		return FormatBytes(bytes)
	}

	ms, err := strconv.ParseInt(text, 10, 64)
	switch {
	case err != nil || !strings.HasSuffix(name, "_ms"):
		return text
	case !strings.HasSuffix(name, "_at_ms"):
		return FormatDuration(time.Duration(ms) * time.Millisecond)
	case ms == 0:
		return ""
	}

	return time.UnixMilli(ms).UTC().Format(time.RFC3339)
}
