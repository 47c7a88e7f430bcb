package activity

import (
	"fmt"
	"strings"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

// ParseFilter parses FIELD=VALUE. The other operators are !=, >, < and ^= (prefix). The value null matches a missing value.
func ParseFilter(text string) (*pb.ActivityFilter, error) {
	opIndex := strings.IndexAny(text, "=!^<>")
	for _, op := range [...][2]string{{"=", "eq"}, {"!=", "ne"}, {"^=", "prefix"}, {">", "gt"}, {"<", "lt"}} {
		value, hasOp := strings.CutPrefix(text[max(opIndex, 0):], op[0])

		// Reject >=, => and <>, whose second character would otherwise silently become part of the value.
		if opIndex <= 0 || !hasOp || strings.IndexAny(value, "=<>") == 0 {
			continue
		}

		f := &pb.ActivityFilter{Field: strings.TrimSpace(text[:opIndex]), Op: op[1], Value: structpb.NewStringValue(strings.TrimSpace(value))}
		if f.Value.GetStringValue() == "null" {
			f.Value = structpb.NewNullValue()
		}
		return f, nil
	}

	return nil, fmt.Errorf("condition %q: use FIELD=VALUE, as in properties.plan=pro; the other operators are !=, >, < and ^= (starts with)", text)
}

// ParseFilters parses each text with ParseFilter.
func ParseFilters(texts []string) ([]*pb.ActivityFilter, error) {
	filters := make([]*pb.ActivityFilter, len(texts))
	for i, text := range texts {
		var err error
		if filters[i], err = ParseFilter(text); err != nil {
			return nil, err
		}
	}
	return filters, nil
}

// ParseStep parses a funnel step: an event name, or the path of a page view. A path may end with the wildcard *. Filters may follow,
// each preceded by a semicolon.
func ParseStep(text string) (*pb.ActivityStep, error) {
	parts := strings.Split(text, ";")
	name := strings.TrimSpace(parts[0])
	conditions := parts[1:]

	if strings.HasPrefix(name, "/") {
		onPath := &pb.ActivityFilter{Field: "path", Op: "eq", Value: structpb.NewStringValue(strings.TrimSuffix(name, "*"))}
		if strings.HasSuffix(name, "*") {
			onPath.Op = "prefix"
		}
		filters, err := ParseFilters(conditions)
		return &pb.ActivityStep{Event: "page", Filters: append(filters, onPath)}, err
	}

	filters, err := ParseFilters(conditions)
	return &pb.ActivityStep{Event: name, Filters: filters}, err
}
