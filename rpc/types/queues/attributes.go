package queues

import (
	"cmp"
	"encoding/base64"
	"maps"
	"regexp"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxAttributes    = 16
	maxAttributeName = 256
)

// TypeAttribute is the message attribute that exposes a task's type to SQS clients.
const TypeAttribute = "holdfast.type"

var (
	attributeName = regexp.MustCompile(`^[\w\p{Latin}-]+(\.[\w\p{Latin}-]+)*$`)
	// reservedName matches the names under which SQS system attributes are stored. Producers may not use them, so consumers can trust
	// their values.
	reservedName  = regexp.MustCompile(`^(?i)(aws|amazon)\.`)
	attributeType = regexp.MustCompile(`^(String|Number|Binary)(\..{1,249})?$`)
	decimal       = regexp.MustCompile(`^[+-]?(\d+\.?\d*|\.\d+)([eE][+-]?\d+)?$`)
)

func (c *checker) attributes(given map[string]*pb.Attribute) (list []*state.Attribute) {
	if c.AtMost("attributes", len(given), maxAttributes, "entries"); c.Err != nil {
		return nil
	}

	for _, name := range slices.Sorted(maps.Keys(given)) {
		a := &state.Attribute{Name: name, Type: cmp.Or(given[name].GetType(), "String"), Value: given[name].GetValue()}
		c.Add(serve.CheckLongText("the name of an attribute", name, maxAttributeName))
		c.Add(serve.CheckLongText("the type of an attribute", a.Type, maxAttributeName))
		c.Add(serve.CheckLongText("the value of an attribute", a.Value, base64.StdEncoding.EncodedLen(maxPayload)))

		switch {
		case !attributeName.MatchString(name):
			c.Failf("%.300q cannot name an attribute: use letters, digits, _, - and single dots", name)
		case reservedName.MatchString(name) || name == TypeAttribute:
			c.Failf("the name of attribute %q is reserved, like %s and all that begin with AWS. or Amazon.", name, TypeAttribute)
		case a.Value == "":
			c.Failf("attribute %q needs a value", name)
		case !attributeType.MatchString(a.Type):
			c.Failf("attribute %q has the type %.40q: use String, Number or Binary", name, a.Type)
		case strings.HasPrefix(a.Type, "Number") && !decimal.MatchString(a.Value):
			c.Failf("attribute %q has the type Number, but its value is no decimal number", name)
		case strings.HasPrefix(a.Type, "Binary") && !isBase64(a.Value):
			c.Failf("attribute %q has the type Binary, but its value is not in base64", name)
		}
		list = append(list, a)
	}

	return list
}

func isBase64(text string) bool {
	decoded, err := base64.StdEncoding.DecodeString(text)
	return err == nil && len(decoded) > 0
}

func attributesOf(list []*state.Attribute) map[string]*pb.Attribute {
	if len(list) == 0 {
		return nil
	}

	m := make(map[string]*pb.Attribute, len(list))
	for _, a := range list {
		m[a.Name] = &pb.Attribute{Type: a.Type, Value: a.Value}
	}
	return m
}
