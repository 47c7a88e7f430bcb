package rpc

import (
	"bytes"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// jsonCensus estimates the memory for a JSON text when it is decoded, while the text arrives. It does not check the syntax.
type jsonCensus struct {
	bytes      int64
	containers int64 // objects and arrays
	items      int64 // objects in arrays
	values     int64

	quoted, escaped bool
	previous        byte // the last byte that was neither in a string nor a space
}

func (c *jsonCensus) count(text []byte) {
	c.bytes += int64(len(text))
	if c.quoted && !c.escaped && bytes.IndexByte(text, '"') < 0 && bytes.IndexByte(text, '\\') < 0 {
		return // the middle of a long string
	}

	for _, b := range text {
		switch {
		case c.escaped:
			c.escaped = false
		case c.quoted:
			c.escaped = b == '\\'
			c.quoted = b != '"'
		case b > ' ':
			c.countToken(b)
		}
	}
}

func (c *jsonCensus) countToken(b byte) {
	switch b {
	case '"':
		c.quoted = true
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

// memory returns the estimate in bytes. Values count more than in protobuf, because some are decoded into an interface.
func (c *jsonCensus) memory() int64 {
	const copies = 6 // buffers of the decoders, which grow by doubling, and the decoded strings
	return copies*c.bytes + c.containers*codec.MessageMemory + c.values*2*codec.ValueMemory
}
