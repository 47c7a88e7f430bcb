package flagdfile

import (
	"bytes"
	"encoding/json"
	"slices"
)

// node is a JSON value and its place in the text.
type node struct {
	key      string     // if it is a member of an object
	token    json.Token // the value itself, or its opening bracket
	children []*node
	// The value lies between start and end. Its key and the comma before it lie between lead and start.
	lead, start, end int
}

// read returns the next value of d, which decodes text. The text must be valid JSON.
func read(d *json.Decoder, text []byte, isMember bool) *node {
	n := &node{lead: int(d.InputOffset())}
	if isMember {
		key, _ := d.Token()
		n.key, _ = key.(string)
	}

	n.start = skipSeparators(text, int(d.InputOffset()))
	if n.token, _ = d.Token(); n.isObject() || n.isList() {
		for d.More() {
			n.children = append(n.children, read(d, text, n.isObject()))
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

// get returns a member of an object, or an empty node.
func (n *node) get(key string) *node {
	if i := slices.IndexFunc(n.children, func(c *node) bool { return c.key == key }); i >= 0 {
		return n.children[i]
	}
	return &node{}
}

// text returns "" unless the value is a string.
func (n *node) text() string {
	s, _ := n.token.(string)
	return s
}

// remove overwrites the children for which unwanted returns true with white space.
func (n *node) remove(text []byte, unwanted func(*node) bool) {
	n.children = slices.DeleteFunc(n.children, func(c *node) bool {
		if !unwanted(c) {
			return false
		}
		overwrite(text[c.lead:c.end], "")
		return true
	})
	if len(n.children) > 0 { // the first child must not have a comma
		lead := n.children[0].lead
		overwrite(text[lead:skipSeparators(text, lead)], "")
	}
}

// overwrite replaces text with s, padded to the same numbers of bytes and lines.
func overwrite(text []byte, s string) {
	lines := bytes.Count(text, []byte("\n"))
	padding := text[copy(text, s):]
	for i := range padding {
		if padding[i] = ' '; i < lines {
			padding[i] = '\n'
		}
	}
}
