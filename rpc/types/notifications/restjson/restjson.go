// Package restjson decodes the JSON of templates. Besides what protojson accepts, data and mail headers may be objects, as they are in
// the messages themselves, and their values and the badge may be numbers or booleans.
package restjson

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
)

// Codec implements serve.JSON.
type Codec struct{}

// Decoder implements serve.JSON.
func (Codec) Decoder(request proto.Message) func([]byte) error {
	template, isTemplate := request.(*pb.Template)
	if !isTemplate {
		return nil
	}
	return func(body []byte) error { return Unmarshal(body, template) }
}

// Rewrite implements serve.JSON. Responses have the standard encoding.
func (Codec) Rewrite(_ proto.Message, standard []byte) ([]byte, error) { return standard, nil }

// Unmarshal decodes a template. Its errors name the field that is wrong.
func Unmarshal(text []byte, t *pb.Template) error {
	if err := json.Unmarshal(text, new(json.RawMessage)); err != nil {
		return fmt.Errorf("the body is not JSON: %w", err)
	}

	standard := []byte(standardize(gjson.ParseBytes(text), 0))
	return jsonerror.Explain(protojson.Unmarshal(standard, t), standard, t)
}

// maxDepth is the nesting depth of the deepest object in a template, variants[].content[].email.headers[].
const maxDepth = 7

// standardize returns the JSON of a part of a template in the form that protojson accepts. It leaves invalid values for protojson to report.
func standardize(value gjson.Result, depth int) string {
	if value.Type != gjson.JSON || depth > maxDepth {
		return value.Raw
	}

	var parts []string
	if value.IsArray() {
		for _, item := range value.ForEach {
			parts = append(parts, standardize(item, depth+1))
		}
		return "[" + strings.Join(parts, ",") + "]"
	}

	for name, member := range value.ForEach {
		var text string
		switch {
		case (name.Str == "data" || name.Str == "headers") && member.IsObject():
			text = entriesOf(member)
		case name.Str == "badge" || name.Str == "value":
			text = quoteScalar(member)
		default:
			text = standardize(member, depth+1)
		}
		parts = append(parts, name.Raw+":"+text)
	}
	return "{" + strings.Join(parts, ",") + "}"
}

// entriesOf converts an object to a list of pb.ContentField.
func entriesOf(object gjson.Result) string {
	var entries []string
	for name, value := range object.ForEach {
		entries = append(entries, `{"name":`+name.Raw+`,"value":`+quoteScalar(value)+"}")
	}
	return "[" + strings.Join(entries, ",") + "]"
}

// quoteScalar converts a number or a boolean to a string, and returns other values unchanged.
func quoteScalar(value gjson.Result) string {
	if value.Type == gjson.Number || value.IsBool() {
		return `"` + value.Raw + `"`
	}
	return value.Raw
}
