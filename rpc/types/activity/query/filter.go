package query

import (
	"cmp"
	"math"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

const (
	propertyPrefix = "properties."
	maxFilters     = 20
)

// field is a value of an event that a query refers to: either a column, or a property within the properties column.
type field struct {
	column event.Columns
	// property is the property's name, or "" for a column. If the name contains dots, nested is the name split at the dots.
	property string
	nested   []string
}

func (p *planner) field(what, name string) field {
	p.Text(what, name)
	f := field{column: event.Properties}

	property, isProperty := strings.CutPrefix(name, propertyPrefix)
	switch i := slices.Index(event.ColumnNames(), name); {
	case isProperty && property != "":
		if f.property = property; strings.Contains(property, ".") {
			f.nested = strings.Split(property, ".")
		}
	case i >= 0:
		f.column = 1 << i
	default:
		p.Failf("%s %.64q: use properties.NAME, or one of the columns %s", what, name, strings.Join(event.ColumnNames(), ", "))
	}

	p.columns |= f.column
	p.mentionsBots = p.mentionsBots || f.column == event.Bot
	return f
}

func (f *field) isTime() bool { return new(event.Event).TimeField(f.column) != nil }

// member returns the first member of object with the given name.
func member(object gjson.Result, name string) (found gjson.Result) {
	if !object.IsObject() {
		return found
	}

	object.ForEach(func(key, value gjson.Result) bool {
		if key.Str == name {
			found = value
		}
		return key.Str != name
	})
	return found
}

// value returns the field of an event as text, which is empty if it is missing or null. Times are milliseconds.
func (f *field) value(e *event.Event) (text string, isNumber bool) {
	switch {
	case f.property != "":
		return f.propertyOf(e)
	case f.column == event.Bot:
		return strconv.FormatBool(e.Bot), false
	case e.TimeField(f.column) != nil:
		return strconv.FormatInt(*e.TimeField(f.column), 10), true
	}
	return *e.StringField(f.column), false
}

func (f *field) propertyOf(e *event.Event) (text string, isNumber bool) {
	object := gjson.Parse(e.Properties)
	found := member(object, f.property)
	if !found.Exists() && f.nested != nil {
		found = object
		for _, name := range f.nested {
			found = member(found, name)
		}
	}

	if found.Type == gjson.String || found.Type == gjson.Null {
		return found.Str, false
	}
	return found.Raw, found.Type == gjson.Number
}

// parseNumber parses text as a finite number.
func parseNumber(text string) (_ float64, ok bool) {
	if text == "" || strings.ContainsAny(text, "xX_") { // reject Go-specific number syntax
		return 0, false
	}
	number, err := strconv.ParseFloat(text, 64)
	return number, err == nil && !math.IsInf(number, 0) && !math.IsNaN(number)
}

// filter compares a field with a value.
type filter struct {
	field
	op   string
	text string
	// number is set if the value is a number or a numeric string.
	number *float64
}

func (p *planner) filter(req *pb.ActivityFilter) filter {
	f := filter{field: p.field("the field of a filter", req.Field), op: cmp.Or(req.Op, "eq")}
	p.Add(check.OneOf("op", f.op, "eq", "ne", "prefix", "gt", "lt"))

	switch value := req.Value.GetKind().(type) {
	case *structpb.Value_StringValue:
		f.text = value.StringValue
	case *structpb.Value_NumberValue:
		f.text = strconv.FormatFloat(value.NumberValue, 'f', -1, 64)
	case *structpb.Value_BoolValue:
		f.text = strconv.FormatBool(value.BoolValue)
	case *structpb.Value_NullValue:
	default:
		p.Failf("the filter on %.64q needs a value: a text, a number, a boolean or null", req.Field)
	}

	p.AtMost("the value of a filter", len(f.text), 4096, "bytes")
	if f.isTime() {
		t, err := time.Parse(time.RFC3339, f.text)
		if err != nil || f.op == "prefix" {
			p.Failf("compare %s with a time such as 2027-01-31T12:00:00Z, by eq, ne, gt or lt", req.Field)
		}
		f.text = strconv.FormatInt(t.UnixMilli(), 10)
	}

	if number, ok := parseNumber(f.text); ok {
		f.number = &number
	}
	return f
}

func (f *filter) matches(e *event.Event) bool {
	text, isNumber := f.value(e)
	switch f.op {
	case "eq":
		return f.equals(text, isNumber)
	case "ne":
		return !f.equals(text, isNumber)
	case "prefix":
		return strings.HasPrefix(text, f.text)
	case "gt":
		return f.compare(text) > 0
	}
	return f.compare(text) < 0
}

// equals compares a numeric field by value, so 1.0 equals 1, and any other field as text, so the string "01" does not equal 1.
// Integers that a float64 would round must match digit for digit.
func (f *filter) equals(text string, isNumber bool) bool {
	const exactUpTo = 1 << 53
	if !isNumber || f.number == nil || math.Abs(*f.number) >= exactUpTo {
		return text == f.text
	}
	number, ok := parseNumber(text)
	return ok && number == *f.number
}

// compare orders a field's value against the filter's value. It returns 0 if they are not comparable.
func (f *filter) compare(text string) int {
	if f.number == nil && text != "" {
		return strings.Compare(text, f.text)
	}
	if number, ok := parseNumber(text); ok {
		return cmp.Compare(number, *f.number)
	}
	return 0
}

// condition selects events. Its zero value matches every event.
type condition struct {
	name    string
	filters []filter
}

func (p *planner) condition(name string, filters []*pb.ActivityFilter) condition {
	p.AtMost("event", len(name), 512, "bytes")
	p.AtMost("filters", len(filters), maxFilters, "entries")
	c := condition{name: name}
	if name != "" {
		p.columns |= event.Name
	}

	for _, f := range filters[:min(len(filters), maxFilters)] {
		c.filters = append(c.filters, p.filter(f))
	}
	return c
}

func (c *condition) matches(e *event.Event) bool {
	if c.name != "" && c.name != e.Name {
		return false
	}

	for i := range c.filters {
		if !c.filters[i].matches(e) {
			return false
		}
	}
	return true
}

// grouping assigns a number to each distinct value of a field.
type grouping struct {
	interner
	by *field // if nil, all events are in one group, whose name is empty
}

func (p *planner) grouping(name string) grouping {
	if name == "" {
		return grouping{}
	}

	f := p.field("group_by", name)
	if f.isTime() {
		p.Failf("group_by cannot be a time: use interval in a trend")
	}
	return grouping{by: &f}
}

func (g *grouping) groupOf(e *event.Event) int32 {
	text := ""
	if g.by != nil {
		text, _ = g.by.value(e)
	}
	return g.of(text)
}
