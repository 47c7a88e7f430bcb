// Package activity implements the filter syntax and the JSON output for activity events. REST, the command line and the console share it.
package activity

import (
	"bytes"
	"fmt"

	"github.com/go-json-experiment/json/jsontext"
	"github.com/tidwall/gjson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

// RewriteJSON adapts the standard protobuf JSON of a response: the list in a query result becomes "rows", and event properties
// become objects instead of strings.
func RewriteJSON(response proto.Message, standardJSON []byte) ([]byte, error) {
	switch r := response.(type) {
	case *pb.ActivityAnswer:
		if r.Kind == pb.Experiment {
			return fmt.Appendf(nil, `{"kind":%q,"variants":%s,"crossovers":%d}`, r.Kind, gjson.GetBytes(standardJSON, "variants").Raw, r.Crossovers), nil
		}
		return fmt.Appendf(nil, `{"kind":%q,"rows":%s}`, r.Kind, gjson.GetBytes(standardJSON, r.Kind).Raw), nil
	case *pb.ActivityPerson, *pb.ActivityStreamResponse, *pb.ActivityEvent:
		return unquoteProperties(standardJSON)
	}
	return standardJSON, nil
}

// unquoteProperties replaces the string value of each "properties" member with the JSON that it contains, without rounding numbers.
func unquoteProperties(standardJSON []byte) ([]byte, error) {
	var text bytes.Buffer
	in := jsontext.NewDecoder(bytes.NewBuffer(standardJSON))
	out := jsontext.NewEncoder(&text, jsontext.AllowDuplicateNames(true))
	for isProperties := false; ; {
		token, err := in.ReadToken()
		if err != nil {
			return nil, err
		}

		if isProperties {
			err = out.WriteValue(jsontext.Value(token.String()))
		} else {
			err = out.WriteToken(token)
		}

		if err != nil || in.StackDepth() == 0 {
			return bytes.TrimSpace(text.Bytes()), err
		}

		container, position := in.StackIndex(in.StackDepth())
		isProperties = container == '{' && position%2 == 1 && token.String() == "properties"
	}
}
