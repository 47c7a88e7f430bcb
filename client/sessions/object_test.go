package sessions

import (
	"reflect"
	"testing"
)

func TestDecodeObjectReturnsEncodedValues(t *testing.T) {
	for name, m := range map[string]map[string]any{
		"nothing": nil,
		"one":     {"name": "phone"},
		"all kinds": {
			"": "no name", "null": nil, "true": true, "false": false, "zero": 0.0, "number": -1.5e300, "text": "é",
			"list": []any{}, "struct": map[string]any{}, "deep": []any{map[string]any{"x": []any{1.0, nil, "y"}}},
		},
	} {
		b, err := encodedDevice(m)
		if err != nil {
			t.Fatal(err)
		}
		if got, err := decodeObject(b); err != nil || !reflect.DeepEqual(got, m) {
			t.Errorf("%s: %v, %v", name, got, err)
		}
	}
}
