package form

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/console/ui/page"
)

// Time layouts for form inputs and CLI flags. All times are in UTC.
const (
	inputTimeLayout = "2006-01-02T15:04"
	flagTimeLayout  = time.RFC3339
)

// find resolves the path f.Name in top, and returns the field's descriptor and the message that contains the field. enter descends
// into a nested message: pass Message.Get to read, or Message.Mutable to write.
func (f Field) find(top proto.Message, enter func(protoreflect.Message, protoreflect.FieldDescriptor) protoreflect.Value) (m protoreflect.Message, d protoreflect.FieldDescriptor) {
	m = top.ProtoReflect()
	for name := range strings.SplitSeq(f.Name, ".") {
		if d != nil {
			m = enter(m, d).Message()
		}
		d = m.Descriptor().Fields().ByTextName(name)
	}
	return m, d
}

// text returns the content of the input. It is empty for an optional field that is not set.
func (f Field) text(top proto.Message) string {
	if m, d := f.find(top, protoreflect.Message.Get); !d.HasPresence() && d.Cardinality() != protoreflect.Repeated {
		return normalize(f.format(m.Get(d), inputTimeLayout))
	}
	return normalize(strings.Join(f.values(top, inputTimeLayout), "\n"))
}

// values returns one string per value of the field, or nil if the field is not set. layout is the format for timestamps.
func (f Field) values(top proto.Message, layout string) (texts []string) {
	switch m, d := f.find(top, protoreflect.Message.Get); {
	case d.IsMap():
		for key, value := range m.Get(d).Map().Range {
			texts = append(texts, key.String()+"="+f.format(value, layout))
		}
		slices.Sort(texts)
	case d.IsList():
		for i := range m.Get(d).List().Len() {
			texts = append(texts, f.format(m.Get(d).List().Get(i), layout))
		}
	case m.Has(d):
		texts = []string{f.format(m.Get(d), layout)}
	}

	return texts
}

// Seconds formats a duration as in "1h30m".
func Seconds(s float64) string {
	d := time.Duration(math.Round(s*1000)) * time.Millisecond
	return strings.NewReplacer("h0m0s", "h", "m0s", "m").Replace(d.String())
}

func (f Field) format(v protoreflect.Value, layout string) string {
	if f.Seconds {
		return Seconds(v.Float())
	}
	if n, ok := v.Interface().(float64); ok {
		return strconv.FormatFloat(n, 'f', -1, 64) // without an exponent
	}

	m, ok := v.Interface().(protoreflect.Message)
	if !ok {
		return v.String()
	}

	if t, ok := m.Interface().(*timestamppb.Timestamp); ok {
		return t.AsTime().Format(layout)
	}

	var pairs []string
	for i := range m.Descriptor().Fields().Len() {
		if d := m.Descriptor().Fields().Get(i); m.Has(d) {
			pairs = append(pairs, fmt.Sprintf("%s=%v", d.Name(), m.Get(d)))
		}
	}
	return strings.Join(pairs, ",")
}

// set replaces the value of the field. An empty text is the zero value.
func (f Field) set(top proto.Message, text string) error {
	m, d := f.find(top, protoreflect.Message.Mutable)
	if m.Clear(d); text == "" && d.Message() != nil {
		return nil
	}

	if d.Cardinality() != protoreflect.Repeated {
		v, err := f.parse(m.NewField(d), text)
		if err == nil {
			m.Set(d, v)
		}
		return err
	}

	for line := range strings.Lines(text) {
		if err := f.add(m.Mutable(d), strings.TrimSpace(line)); err != nil {
			return err
		}
	}
	return nil
}

// add parses line and adds the result to the first argument, which is a list or a map. Empty lines are ignored.
func (f Field) add(to protoreflect.Value, line string) error {
	if line == "" {
		return nil
	}

	if list, ok := to.Interface().(protoreflect.List); ok {
		v, err := f.parse(list.NewElement(), line)
		list.Append(v)
		return err
	}

	at := strings.LastIndex(line, "=")
	if at < 0 {
		return f.check(false, "lines of the form NAME=VALUE")
	}

	v, err := f.parse(to.Map().NewValue(), strings.TrimSpace(line[at+1:]))
	to.Map().Set(protoreflect.ValueOf(strings.TrimSpace(line[:at])).MapKey(), v)
	return err
}

// parse converts text to a value of the same type as zero. The result has that type even if there is an error.
func (f Field) parse(zero protoreflect.Value, text string) (protoreflect.Value, error) {
	switch z := zero.Interface().(type) {
	case bool:
		return protoreflect.ValueOf(text == "true"), nil
	case int32:
		n, err := strconv.ParseInt(cmp.Or(text, "0"), 10, 32)
		return protoreflect.ValueOf(int32(n)), f.check(err == nil, "a whole number")
	case uint32:
		n, err := strconv.ParseUint(cmp.Or(text, "0"), 10, 32)
		return protoreflect.ValueOf(uint32(n)), f.check(err == nil, "a whole number, 0 or more")
	case float64:
		if f.Seconds { // an empty value is an error, because defaulting to 0 could delete data
			d, err := page.ParseDuration(text)
			return protoreflect.ValueOf(d.Seconds()), f.check(err == nil, "a duration such as 90s, 15m, 24h or 7d")
		}
		n, err := strconv.ParseFloat(text, 64)
		return protoreflect.ValueOf(n), f.check(err == nil, "a number")
	case protoreflect.Message:
		if _, ok := z.Interface().(*timestamppb.Timestamp); ok {
			t, err := time.Parse(inputTimeLayout, text)
			if err != nil {
				t, err = time.Parse(flagTimeLayout, text)
			}
			return protoreflect.ValueOf(timestamppb.New(t).ProtoReflect()), f.check(err == nil, "a time such as 2026-01-31T12:00")
		}
		return zero, f.check(setPairs(z, text), "lines of the form NAME=VALUE,NAME=VALUE with known names")
	}

	return protoreflect.ValueOf(text), nil
}

// setPairs parses "name=value,name=value" into m, which has only string fields, and reports whether the line is valid. As in the
// CLI, the message's last field takes the rest of the line, so its value may contain commas.
func setPairs(m protoreflect.Message, line string) bool {
	for fields := m.Descriptor().Fields(); line != ""; {
		name, value, ok := strings.Cut(line, "=")
		d := fields.ByTextName(strings.TrimSpace(name))
		if !ok || d == nil {
			return false
		}

		if line = ""; d.Index() < fields.Len()-1 {
			value, line, _ = strings.Cut(value, ",")
		}
		m.Set(d, protoreflect.ValueOf(value))
	}
	return true
}

// check returns nil if ok, and otherwise an error that asks for valid input. want describes such input, as in "a number".
func (f Field) check(ok bool, want string) error {
	if ok {
		return nil
	}
	return page.Invalidf("%s: enter %s", f.Label, want)
}
