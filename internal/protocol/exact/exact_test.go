package exact

import (
	"encoding/json"
	"math"
	"strings"
	"testing"
)

func TestCheckRejectsInexactIntegers(t *testing.T) {
	for text, exact := range map[string]bool{
		"0": true, "-1": true, "9007199254740992": true, "9007199254740993": false, "-9007199254740993": false, "9007199254740994": true,
		"9223372036854775807": false, "18446744073709551616": true, "100000000000000000000001": false, "1" + strings.Repeat("0", 400): false,
		"0.1": true, "3.14159265358979323846": true, "1e30": true,
	} {
		if err := Check(json.Number(text)); (err == nil) != exact {
			t.Errorf("Check(%.40s): got error %v, want exact %v", text, err, exact)
		}

		for _, in := range []string{text, `{"a":[{"b":` + text + `}]}`, `[1,` + text} {
			if err := CheckJSON([]byte(in)); (err == nil) != exact {
				t.Errorf("CheckJSON(%.40s): got error %v, want exact %v", in, err, exact)
			}
		}
	}
}

func TestCheckGoValues(t *testing.T) {
	const inexact = 1<<53 + 1
	for _, v := range []any{inexact, -inexact, int64(inexact), uint(inexact), uint64(math.MaxUint64), []any{"a", inexact}, map[string]any{"a": map[string]any{"b": inexact}}} {
		if Check(v) == nil {
			t.Errorf("%T %v: got no error", v, v)
		}
	}

	for _, v := range []any{nil, inexact - 1, int64(math.MinInt64), uint64(1 << 63), float64(inexact), "9007199254740993", true, []any{1, 2.5}} {
		if err := Check(v); err != nil {
			t.Errorf("%T %v: %v", v, v, err)
		}
	}
}

func TestDigitsInStringsAreIgnored(t *testing.T) {
	if err := CheckJSON([]byte(`{"9007199254740993":"9007199254740993"}`)); err != nil {
		t.Error(err)
	}
}
