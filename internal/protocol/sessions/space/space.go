// Package space tags saved sessions with the application that owns them. The SDK's stores and the server share this format.
package space

import (
	"bytes"
	"crypto/sha256"
)

// Space separates the saved sessions of several applications and frameworks on one cluster. The zero Space is for
// applications without a namespace, and changes neither tokens nor data.
type Space struct {
	name string
	tag  []byte // appended to the data of each session
}

// A saved session's data ends with its space's tag: tagPrefix followed by a hash of the space's name. The gob and JSON decoders
// stop at the end of a value, so older versions that are unaware of tags can still read the data.
const (
	tagPrefix = "\x00hf-app\x00"
	tagBytes  = len(tagPrefix) + 16
)

// New returns the space of a framework and a namespace. The namespace may be empty.
func New(framework, name string) Space {
	sum := sha256.Sum256([]byte(framework + "\x00" + name))
	return Space{name, append([]byte(tagPrefix), sum[:tagBytes-len(tagPrefix)]...)}
}

// Token returns the token under which a session is saved. It prefixes the namespace, so that equal tokens
// in different namespaces do not collide.
func (s *Space) Token(token string) string {
	if s.name == "" {
		return token
	}
	return s.name + "\x00" + token
}

// Pack appends the tag to the data of a session.
func (s *Space) Pack(data []byte) []byte { return append(data[:len(data):len(data)], s.tag...) }

// Unpack removes the tag from the data of a saved session. It returns false if the session belongs to another space.
// An untagged session is accepted by every application that has no namespace.
func (s *Space) Unpack(saved []byte) (data []byte, ok bool) {
	n := len(saved) - tagBytes
	if n < 0 || !bytes.HasPrefix(saved[n:], []byte(tagPrefix)) {
		return saved, s.name == ""
	}
	return saved[:n], bytes.Equal(saved[n:], s.tag)
}
