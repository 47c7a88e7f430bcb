package codec

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// MaxItems limits the total number of messages in a request's repeated fields. An empty message takes two bytes on the wire
// but can take hundreds in memory, so limiting the request size is not enough.
const MaxItems = 1 << 17

// ErrTooManyItems is the error for a request with more than MaxItems.
var ErrTooManyItems = fmt.Errorf("its lists have more than %d items", MaxItems)

// Estimates of the memory for a decoded request, in bytes.
const (
	// MessageMemory is the estimate per message, and ValueMemory the estimate per value of any other type.
	MessageMemory = 384
	ValueMemory   = 32
	// requestCopies is the number of copies of a request's bytes in memory: as received, decoded, and in commands.
	requestCopies = 3
	// maxUncheckedBytes is the encoded size up to which no estimate is made, because such a message always needs little memory.
	maxUncheckedBytes = 1 << 10
)

// sizeEstimate counts the elements of an encoded message, to estimate its decoded size.
type sizeEstimate struct {
	items    int // messages in lists
	messages int
	values   int
}

// EstimateMemory estimates how many bytes of memory are needed to decode b as a message of m's type. It returns an error if b has
// too many items to be decoded safely.
func EstimateMemory(b []byte, m proto.Message) (bytes int64, _ error) {
	var c sizeEstimate
	err := c.count(b, m.ProtoReflect().Descriptor(), 0)
	return int64(requestCopies*len(b) + c.messages*MessageMemory + c.values*ValueMemory), err
}

func (c *sizeEstimate) count(b []byte, d protoreflect.MessageDescriptor, depth int) error {
	if depth > protowire.DefaultRecursionLimit {
		return errors.New("it is nested too deeply")
	}

	for len(b) > 0 {
		number, kind, size := protowire.ConsumeField(b)
		if size < 0 {
			return protowire.ParseError(size)
		}

		field := b[:size]
		b = b[size:]

		f := d.Fields().ByNumber(number)
		if f == nil || f.Message() == nil || kind != protowire.BytesType {
			c.values++
			continue
		}

		c.messages++
		if f.IsList() {
			c.items++
		}
		if c.items > MaxItems {
			return ErrTooManyItems
		}

		_, _, tag := protowire.ConsumeTag(field)
		value, _ := protowire.ConsumeBytes(field[tag:])
		if err := c.count(value, f.Message(), depth+1); err != nil {
			return err
		}
	}

	return nil
}
