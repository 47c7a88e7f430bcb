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

// The field numbers of google.protobuf.Struct, its map entries, Value and ListValue; see struct.proto.
const (
	structEntry = 1
	entryName   = 1
	entryValue  = 2
	listElement = 1

	valueNull   = 1
	valueNumber = 2
	valueText   = 3
	valueBool   = 4
	valueStruct = 5
	valueList   = 6
)

// valueTypes contains the wire type of each field of a Value.
var valueTypes = [...]protowire.Type{
	valueNull: protowire.VarintType, valueNumber: protowire.Fixed64Type, valueText: protowire.BytesType,
	valueBool: protowire.VarintType, valueStruct: protowire.BytesType, valueList: protowire.BytesType,
}

// field is a field of an encoded message. A length-delimited value is stored in v, and a numeric value in n.
type field struct {
	number protowire.Number
	typ    protowire.Type
	v      []byte
	n      uint64
}

// nextField decodes the first field of the encoded message b and returns the remaining bytes. A field whose wire type is not bytes,
// varint or fixed64 gets the number 0, so that callers skip it.
func nextField(b []byte) (f field, rest []byte, err error) {
	number, typ, n := protowire.ConsumeTag(b)
	if n < 0 {
		return f, nil, protowire.ParseError(n)
	}

	f.number = number
	f.typ = typ
	b = b[n:]

	switch typ {
	case protowire.BytesType:
		f.v, n = protowire.ConsumeBytes(b)
	case protowire.VarintType:
		f.n, n = protowire.ConsumeVarint(b)
	case protowire.Fixed64Type:
		f.n, n = protowire.ConsumeFixed64(b)
	default:
		f.number, n = 0, protowire.ConsumeFieldValue(number, typ, b)
	}

	if n < 0 {
		return f, nil, protowire.ParseError(n)
	}
	return f, b[n:], nil
}

// nextBytesField decodes the first field of b, and sets its number to 0 unless its wire type is bytes. Use it for messages whose
// known fields are all length-delimited.
func nextBytesField(b []byte) (f field, rest []byte, err error) {
	if f, rest, err = nextField(b); f.typ != protowire.BytesType {
		f.number = 0
	}
	return f, rest, err
}

// unsafeString converts b to a string without copying it.
func unsafeString(b []byte) string { return unsafe.String(unsafe.SliceData(b), len(b)) }

func decodeFields(b []byte, depth int) (map[string]any, error) {
	m := make(map[string]any)
	for len(b) > 0 {
		f, rest, err := nextBytesField(b)
		if err != nil {
			return nil, err
		}

		if b = rest; f.number != structEntry {
			continue
		}

		name, value, err := decodeEntry(f.v, depth)
		if err != nil {
			return nil, err
		}
		m[name] = value
	}

	return m, nil
}

func decodeEntry(b []byte, depth int) (name string, value any, err error) {
	for len(b) > 0 {
		f, rest, err := nextBytesField(b)
		if err != nil {
			return "", nil, err
		}

		switch b = rest; f.number {
		case entryName:
			name = unsafeString(f.v)
		case entryValue:
			if value, err = decodeValue(f.v, depth); err != nil {
				return "", nil, err
			}
		}
	}

	return name, value, nil
}

func decodeValue(b []byte, depth int) (value any, err error) {
	if depth == 0 {
		return nil, errDepth
	}

	for len(b) > 0 {
		f, rest, err := nextField(b)
		if err != nil {
			return nil, err
		}

		if b = rest; int(f.number) >= len(valueTypes) || f.typ != valueTypes[f.number] {
			continue
		}

		switch f.number {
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

		if err != nil {
			return nil, err
		}
	}

	return value, nil
}

func decodeList(b []byte, depth int) ([]any, error) {
	list := []any{}
	for len(b) > 0 {
		f, rest, err := nextBytesField(b)
		if err != nil {
			return nil, err
		}

		if b = rest; f.number != listElement {
			continue
		}

		v, err := decodeValue(f.v, depth)
		if err != nil {
			return nil, err
		}
		list = append(list, v)
	}

	return list, nil
}
