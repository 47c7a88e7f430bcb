package codec

import (
	"errors"
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// MaxItems limits the messages in all lists of a request together. An empty one has two bytes when it is encoded and
// can have hundreds in memory, so the size of a request is not enough of a limit.
const MaxItems = 1 << 17

// ErrItems is the error for a request with more than MaxItems.
var ErrItems = fmt.Errorf("its lists have more than %d items", MaxItems)

// Estimates of the memory for a decoded request, in bytes.
const (
	// MessageMemory is for each message, and ValueMemory for each other value.
	MessageMemory = 384
	ValueMemory   = 32
	// copies is how often the bytes of a request are in memory: as received, decoded, and in commands.
	copies = 3
	// maxUncounted is the size up to which an encoding needs little memory, whatever it contains.
	maxUncounted = 1 << 10
)

// census counts the parts of an encoding.
type census struct {
	items    int // messages in lists
	messages int
	values   int
}

// MemoryOf estimates the memory for b, the encoding of a message like m, when it is decoded. It returns an error if b has
// too many items to be decoded safely.
func MemoryOf(b []byte, m proto.Message) (bytes int64, _ error) {
	var c census
	err := c.count(b, m.ProtoReflect().Descriptor(), 0)
	return int64(copies*len(b) + c.messages*MessageMemory + c.values*ValueMemory), err
}

func (c *census) count(b []byte, d protoreflect.MessageDescriptor, depth int) error {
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
			return ErrItems
		}

		_, _, tag := protowire.ConsumeTag(field)
		value, _ := protowire.ConsumeBytes(field[tag:])
		if err := c.count(value, f.Message(), depth+1); err != nil {
			return err
		}
	}

	return nil
}
