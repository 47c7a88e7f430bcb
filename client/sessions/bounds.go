package sessions

import (
	"errors"
	"fmt"
	"math"
	"unicode/utf8"

	vtstruct "github.com/planetscale/vtprotobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/internal/conn"
)

// Limits on the data of a session. The nodes have the same limits. The SDK checks them first, so that a large value
// from a browser does not delay the operations of other callers in the same frame.
const (
	maxFieldBytes      = 512      // user id and other string fields
	maxDeviceBytes     = 2 << 10  // encoded size of a device description
	maxAttributesBytes = 16 << 10 // encoded size of all attributes of a session
	maxAttributeCount  = 64       // attributes per session
	maxDepth           = 16       // levels of nested values
	maxSavedBytes      = 65280    // data of a saved session
)

// namedField is a string field of a request, with the field's name for error messages.
type namedField struct{ name, value string }

// checkFieldLengths returns an ErrInvalid for the first field that is longer than maxFieldBytes.
func checkFieldLengths(texts ...namedField) error {
	for _, t := range texts {
		if len(t.value) > maxFieldBytes {
			return tooLarge(t.name, len(t.value), maxFieldBytes)
		}
	}
	return nil
}

func tooLarge(what string, size, limit int) error {
	return fmt.Errorf("%w: %s has %d bytes, at most %d are allowed", conn.ErrInvalid, what, size, limit)
}

// CheckDevice returns an error if the cluster would reject a value of [CreateOptions.Device]. Use it for data from browsers,
// such as a User-Agent. A device description is limited to 2 KiB. Its values must be of the types that encoding/json decodes into, and
// its strings must be valid UTF-8.
func CheckDevice(device map[string]any) error {
	_, err := deviceObject(device)
	return err
}

// checkOrigin checks the IP address and the device from which a token was presented, and converts the device.
func checkOrigin(ip string, device map[string]any) (*structpb.Struct, error) {
	if err := checkFieldLengths(namedField{"ip", ip}); err != nil {
		return nil, err
	}
	return deviceObject(device)
}

func deviceObject(m map[string]any) (*structpb.Struct, error) {
	for _, name := range [...]string{"fingerprint", "id"} { // these keys identify the device
		switch m[name].(type) {
		case nil, string:
		default:
			return nil, fmt.Errorf("%w: device: %s must be a string", conn.ErrInvalid, name)
		}
	}
	return boundedStruct("device", m, maxDeviceBytes)
}

func attributesObject(m map[string]any) (*structpb.Struct, error) {
	if len(m) > maxAttributeCount {
		return nil, fmt.Errorf("%w: %d attributes, at most %d are allowed", conn.ErrInvalid, len(m), maxAttributeCount)
	}
	return boundedStruct("attributes", m, maxAttributesBytes)
}

// boundedStruct converts JSON values to a Struct, and returns an error if its encoded size exceeds limit bytes.
func boundedStruct(what string, m map[string]any, limit int) (*structpb.Struct, error) {
	if !isUTF8(m) { // checked first: the error from object would quote the string, which may be long or private
		return nil, fmt.Errorf("%w: %s: a string is not UTF-8", conn.ErrInvalid, what)
	}

	o, err := object(what, m)
	if err != nil {
		return nil, err
	}

	if size := (*vtstruct.Struct)(o).SizeVT(); size > limit {
		return nil, tooLarge(what, size, limit)
	}

	for _, v := range o.GetFields() {
		if err := checkValue(v, maxDepth); err != nil {
			return nil, fmt.Errorf("%w: %s: %w", conn.ErrInvalid, what, err)
		}
	}
	return o, nil
}

// isUTF8 reports whether all strings and map keys in the JSON value v are valid UTF-8.
func isUTF8(v any) bool {
	switch v := v.(type) {
	case string:
		return utf8.ValidString(v)
	case []any:
		for _, elem := range v {
			if !isUTF8(elem) {
				return false
			}
		}
	case map[string]any:
		for name, elem := range v {
			if !utf8.ValidString(name) || !isUTF8(elem) {
				return false
			}
		}
	}

	return true
}

// checkValue returns an error if v contains a non-finite number or is nested more than depth levels deep.
func checkValue(v *structpb.Value, depth int) error {
	if depth == 0 {
		return fmt.Errorf("values are nested more than %d deep", maxDepth)
	}
	if n := v.GetNumberValue(); math.IsNaN(n) || math.IsInf(n, 0) {
		return errors.New("a number is not finite")
	}

	for _, elem := range v.GetListValue().GetValues() {
		if err := checkValue(elem, depth-1); err != nil {
			return err
		}
	}

	for _, elem := range v.GetStructValue().GetFields() {
		if err := checkValue(elem, depth-1); err != nil {
			return err
		}
	}
	return nil
}
