package sessions

import (
	"fmt"

	vtstruct "github.com/planetscale/vtprotobuf/types/known/structpb"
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

// decodeObject decodes an encoded google.protobuf.Struct. It returns nil if b is empty.
func decodeObject(b []byte) (map[string]any, error) {
	if len(b) == 0 {
		return nil, nil
	}

	var o structpb.Struct
	if err := (*vtstruct.Struct)(&o).UnmarshalVT(b); err != nil {
		return nil, fmt.Errorf("%w: invalid response: %w", conn.ErrInternal, err)
	}
	return o.AsMap(), nil
}
