// Package exact finds integers that would be rounded in a google.protobuf.Struct, where all numbers are float64. The
// SDK and the server use it.
package exact

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/big"
	"strings"
)

// minInexactDigits is the length of the shortest integers that a float64 may be unable to represent exactly.
const minInexactDigits = 16

// CheckJSON returns an error if a JSON text has an integer that a float64 cannot hold. It ignores syntax errors.
func CheckJSON(text []byte) error {
	// Most texts have no long run of digits, and need not be parsed.
	digitRun := 0
	for _, c := range text {
		if digitRun++; c < '0' || c > '9' {
			digitRun = 0
		}
		if digitRun == minInexactDigits {
			return checkTokens(text)
		}
	}
	return nil
}

func checkTokens(text []byte) error {
	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()

	for {
		t, err := d.Token()
		if err != nil {
			return nil //nolint:nilerr // end of input, or a syntax error
		}
		if err := Check(t); err != nil {
			return err
		}
	}
}

// Check returns an error if v is or contains an integer that a float64 cannot hold.
func Check(v any) error {
	var integer *big.Int
	switch v := v.(type) {
	case map[string]any:
		for _, element := range v {
			if err := Check(element); err != nil {
				return err
			}
		}
	case []any:
		for _, element := range v {
			if err := Check(element); err != nil {
				return err
			}
		}
	case int:
		integer = big.NewInt(int64(v))
	case int64:
		integer = big.NewInt(v)
	case uint:
		integer = new(big.Int).SetUint64(uint64(v))
	case uint64:
		integer = new(big.Int).SetUint64(v)
	case json.Number:
		if !strings.ContainsAny(v.String(), ".eE") {
			integer, _ = new(big.Int).SetString(v.String(), 10)
		}
	}

	if integer == nil {
		return nil
	}
	if _, accuracy := new(big.Float).SetInt(integer).Float64(); accuracy != big.Exact {
		return fmt.Errorf("the number %.64s would be rounded: send it as a string", integer.String())
	}
	return nil
}
