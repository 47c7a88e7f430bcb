package codec

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

const (
	// maxItems limits the messages in all lists of a request together. An empty one has two bytes when it is encoded and
	// can have hundreds in memory, so the size of a request is not enough of a limit.
	maxItems = 1 << 17
	// maxUncounted is the size up to which an encoding cannot have too many items.
	maxUncounted = 2 * maxItems
)

// checkItems returns an error if b, the encoding of a message like m, has too many items to be decoded safely.
func checkItems(b []byte, m proto.Message) error {
	if len(b) <= maxUncounted {
		return nil
	}
	n, err := countItems(b, m.ProtoReflect().Descriptor(), 0)
	if n > maxItems {
		return fmt.Errorf("its lists have more than %d items", maxItems)
	}
	return err
}

func countItems(b []byte, d protoreflect.MessageDescriptor, depth int) (items int, _ error) {
	if depth > protowire.DefaultRecursionLimit {
		return 0, errors.New("it is nested too deeply")
	}
	for len(b) > 0 && items <= maxItems {
		number, kind, size := protowire.ConsumeField(b)
		if size < 0 {
			return 0, protowire.ParseError(size)
		}
		if f := d.Fields().ByNumber(number); f != nil && f.Message() != nil && kind == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(b)
			value, _ := protowire.ConsumeBytes(b[tag:])
			inner, err := countItems(value, f.Message(), depth+1)
			if err != nil {
				return 0, err
			}
			if items += inner; f.IsList() {
				items++
			}
		}
		b = b[size:]
	}
	return items, nil
}
