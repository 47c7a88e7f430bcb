package sessions

import (
	"errors"
	"fmt"
	"math"
	"unsafe"

	vtstruct "github.com/planetscale/vtprotobuf/types/known/structpb"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/exact"
)

// object converts JSON values to a Struct. It returns an error for integers that would lose precision.
func object(what string, m map[string]any) (*structpb.Struct, error) {
	if m == nil {
		return nil, nil
	}

	var o *structpb.Struct
	err := exact.Check(m)
	if err == nil {
		o, err = structpb.NewStruct(m)
	}
	if err != nil {
		return nil, fmt.Errorf("%w: %s: %w", conn.ErrInvalid, what, err)
	}
	return o, nil
}

// values converts a Struct to JSON values.
func values(o *structpb.Struct) map[string]any {
	if o == nil {
		return nil
	}
	return o.AsMap()
}

// encodedDevice encodes a device. It returns nil if m is nil.
func encodedDevice(m map[string]any) ([]byte, error) {
	o, err := deviceObject(m)
	if o == nil || err != nil {
		return nil, err
	}
	return (*vtstruct.Struct)(o).MarshalVT()
}

// decodeObject decodes an encoded google.protobuf.Struct. It returns nil if b is empty. Because every validation calls
// it, it decodes directly to Go values, without creating messages. The strings share memory with b, which must not
// change.
func decodeObject(b []byte) (map[string]any, error) {
	if len(b) == 0 {
		return nil, nil
	}

	m, err := decodeFields(b, maxDecodeDepth)
	if err != nil {
		return nil, fmt.Errorf("holdfast: invalid response: %w", err)
	}
	return m, nil
}

// maxDecodeDepth is the maximum depth of nested values. Nodes enforce a lower limit.
const maxDecodeDepth = 64

var errDepth = errors.New("values are nested too deeply")

// The tags of the fields of google.protobuf.Struct, its map entries, Value and ListValue; see struct.proto. A tag combines the field's
// number with its wire type, so a field that has the wrong type matches no tag, and is skipped like an unknown one.
const (
	structEntry = 1<<3 | uint64(protowire.BytesType)
	entryName   = 1<<3 | uint64(protowire.BytesType)
	entryValue  = 2<<3 | uint64(protowire.BytesType)
	listElement = 1<<3 | uint64(protowire.BytesType)

	valueNull   = 1<<3 | uint64(protowire.VarintType)
	valueNumber = 2<<3 | uint64(protowire.Fixed64Type)
	valueText   = 3<<3 | uint64(protowire.BytesType)
	valueBool   = 4<<3 | uint64(protowire.VarintType)
	valueStruct = 5<<3 | uint64(protowire.BytesType)
	valueList   = 6<<3 | uint64(protowire.BytesType)
)

// field is a field of an encoded message. A length-delimited value is stored in v, and a numeric value in n.
type field struct {
	tag uint64
	v   []byte
	n   uint64
}

// eachField calls visit for each field of the encoded message b. It stops at the first error.
func eachField(b []byte, visit func(field) error) error {
	for len(b) > 0 {
		number, typ, n := protowire.ConsumeTag(b)
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]

		f := field{tag: protowire.EncodeTag(number, typ)}
		switch typ {
		case protowire.BytesType:
			f.v, n = protowire.ConsumeBytes(b)
		case protowire.VarintType:
			f.n, n = protowire.ConsumeVarint(b)
		case protowire.Fixed64Type:
			f.n, n = protowire.ConsumeFixed64(b)
		default:
			n = protowire.ConsumeFieldValue(number, typ, b)
		}
		if n < 0 {
			return protowire.ParseError(n)
		}
		b = b[n:]

		if err := visit(f); err != nil {
			return err
		}
	}
	return nil
}

// unsafeString converts b to a string without copying it.
func unsafeString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

func decodeFields(b []byte, depth int) (map[string]any, error) {
	m := make(map[string]any)
	err := eachField(b, func(f field) error {
		if f.tag != structEntry {
			return nil
		}

		name, value, err := decodeEntry(f.v, depth)
		m[name] = value
		return err
	})
	return m, err
}

func decodeEntry(b []byte, depth int) (name string, value any, err error) {
	err = eachField(b, func(f field) (err error) {
		switch f.tag {
		case entryName:
			name = unsafeString(f.v)
		case entryValue:
			value, err = decodeValue(f.v, depth)
		}
		return err
	})
	return name, value, err
}

func decodeValue(b []byte, depth int) (value any, err error) {
	if depth == 0 {
		return nil, errDepth
	}

	err = eachField(b, func(f field) (err error) {
		switch f.tag {
		case valueNull:
			value = nil
		case valueNumber:
			value = math.Float64frombits(f.n)
		case valueText:
			value = unsafeString(f.v)
		case valueBool:
			value = protowire.DecodeBool(f.n)
		case valueStruct:
			value, err = decodeFields(f.v, depth-1)
		case valueList:
			value, err = decodeList(f.v, depth-1)
		}
		return err
	})
	return value, err
}

func decodeList(b []byte, depth int) ([]any, error) {
	list := []any{}
	err := eachField(b, func(f field) error {
		if f.tag != listElement {
			return nil
		}

		v, err := decodeValue(f.v, depth)
		list = append(list, v)
		return err
	})
	return list, err
}
