package flagdfile

import (
	"bytes"
	"encoding/json"
	"slices"
)

// node is a parsed JSON value with its byte offsets in the text.
type node struct {
	key      string     // the member name, if the parent is an object
	token    json.Token // the value itself, or its opening bracket
	children []*node
	// text[start:end] is the value. text[prefixStart:start] holds the preceding comma and the key, if any.
	prefixStart, start, end int
}

// parseNode parses the next value from d, which must be a decoder of text. The text must be valid JSON.
func parseNode(d *json.Decoder, text []byte, isMember bool) *node {
	n := &node{prefixStart: int(d.InputOffset())}
	if isMember {
		key, _ := d.Token()
		n.key, _ = key.(string)
	}

	n.start = skipSeparators(text, int(d.InputOffset()))
	if n.token, _ = d.Token(); n.isObject() || n.isList() {
		for d.More() {
			n.children = append(n.children, parseNode(d, text, n.isObject()))
		}
		_, _ = d.Token()
	}

	n.end = int(d.InputOffset())
	return n
}

func skipSeparators(text []byte, offset int) int {
	return len(text) - len(bytes.TrimLeft(text[offset:], ",: \t\r\n"))
}

func (n *node) isObject() bool { return n.token == json.Delim('{') }
func (n *node) isList() bool   { return n.token == json.Delim('[') }

// get returns the member of object n with the given key, or an empty node if there is none.
func (n *node) get(key string) *node {
	if i := slices.IndexFunc(n.children, func(c *node) bool { return c.key == key }); i >= 0 {
		return n.children[i]
	}
	return &node{}
}

// text returns the value if it is a string, and otherwise "".
func (n *node) text() string {
	s, _ := n.token.(string)
	return s
}

// remove deletes the children for which unwanted returns true, and overwrites their text with white space.
func (n *node) remove(text []byte, unwanted func(*node) bool) {
	n.children = slices.DeleteFunc(n.children, func(c *node) bool {
		if !unwanted(c) {
			return false
		}
		overwrite(text[c.prefixStart:c.end], "")
		return true
	})
	if len(n.children) > 0 { // remove any comma in front of what is now the first child
		lead := n.children[0].prefixStart
		overwrite(text[lead:skipSeparators(text, lead)], "")
	}
}

// overwrite replaces the contents of text with s, and pads it with white space so that its length and line count are unchanged.
func overwrite(text []byte, s string) {
	lines := bytes.Count(text, []byte("\n"))
	padding := text[copy(text, s):]
	for i := range padding {
		if padding[i] = ' '; i < lines {
			padding[i] = '\n'
		}
	}
}
