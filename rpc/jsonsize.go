package rpc

import (
	"bytes"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// jsonSizeEstimator estimates how much memory a JSON text will take once decoded. It works incrementally, as the text
// arrives, and does not validate the syntax.
type jsonSizeEstimator struct {
	bytes      int64
	containers int64 // objects and arrays
	items      int64 // objects in arrays
	values     int64 // approximated by the number of commas

	inString bool
	escaped  bool // the previous byte was a backslash that starts an escape sequence
	previous byte // the last non-whitespace byte outside a string
}

// scan adds the next chunk of the text to the estimate.
func (c *jsonSizeEstimator) scan(text []byte) {
	c.bytes += int64(len(text))
	if c.inString && !c.escaped && bytes.IndexByte(text, '"') < 0 && bytes.IndexByte(text, '\\') < 0 {
		return // the middle of a long string
	}

	for _, b := range text {
		switch {
		case c.escaped:
			c.escaped = false
		case c.inString:
			c.escaped = b == '\\'
			c.inString = b != '"'
		case b > ' ':
			c.scanToken(b)
		}
	}
}

func (c *jsonSizeEstimator) scanToken(b byte) {
	switch b {
	case '"':
		c.inString = true
	case ',':
		c.values++
	case '[':
		c.containers++
	case '{':
		c.containers++
		if c.previous == '[' || c.previous == ',' {
			c.items++
		}
	}

	c.previous = b
}

// memory returns the estimate in bytes. A JSON value is weighted more heavily than a protobuf value, because some are
// decoded into an interface.
func (c *jsonSizeEstimator) memory() int64 {
	const copies = 6 // buffers of the decoders, which grow by doubling, and the decoded strings
	return copies*c.bytes + c.containers*codec.MessageMemory + c.values*2*codec.ValueMemory
}
