package store

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"maps"
	"slices"
	"strings"
	"unicode"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
)

// Size limits in bytes. maxMetadata limits the total metadata from one source: the uploader, or a single processing step.
const (
	maxName             = 1024
	maxKey, maxMetadata = 64, 4096
)

const maxEntries = 64

// Description holds the attributes that the uploader supplies for a new file.
type Description struct {
	Name, Owner string
	// SHA256 is the expected digest in hex, or "".
	SHA256   string
	Metadata map[string]string
}

// NewFile validates a description, and returns the new file's row, with id and length not yet set.
func NewFile(space *pb.FileSpace, holder secret.Holder, d Description) (*state.File, error) {
	var c check.Fields
	f := &state.File{Space: space.Space, Name: d.Name, Owner: cmp.Or(d.Owner, holder.User)}
	f.MaxSize = MaxSize(space, holder)
	c.Add(CheckName(d.Name))

	if d.Owner != "" {
		c.Add(check.UserID("owner", d.Owner))
	}
	if holder.User != "" && f.Owner != holder.User {
		c.Add(serve.Errorf(serve.PermissionDenied, "a ticket can only upload the files of its own user"))
	}

	f.ExpectedSha256 = ParseDigest(&c, d.SHA256)
	f.Metadata = ParseMetadata(&c, d.Metadata)
	return f, c.Err
}

// MaxSize returns the maximum file size that a client may upload, in bytes.
func MaxSize(space *pb.FileSpace, holder secret.Holder) int64 {
	return min(space.GetMaxBytes(), cmp.Or(holder.MaxBytes, space.GetMaxBytes()))
}

// CheckName checks the name of a file, which may be empty.
func CheckName(name string) error {
	if strings.ContainsFunc(name, unicode.IsControl) {
		return serve.Invalidf("the name of the file contains a control character")
	}
	return serve.CheckLongText("the name of the file", name, maxName)
}

// ParseDigest validates and decodes a hex-encoded SHA-256 digest. An empty text is valid and yields an empty digest.
func ParseDigest(c *check.Fields, text string) []byte {
	digest, err := hex.DecodeString(text)
	if text != "" && (err != nil || len(digest) != sha256.Size) {
		c.Failf("sha256 must be 64 hexadecimal digits")
	}
	return digest
}

// ParseMetadata validates metadata, and returns its entries sorted by key.
func ParseMetadata(c *check.Fields, metadata map[string]string) (entries []*state.Entry) {
	c.AtMost("metadata", len(metadata), maxEntries, "entries")
	size := 0
	for _, key := range slices.Sorted(maps.Keys(metadata)) {
		value := metadata[key]
		c.Add(check.Name("a key of metadata", key, maxKey))
		c.Add(serve.CheckLongText("a value of metadata", value, maxMetadata))
		size += len(key) + len(value)
		entries = append(entries, &state.Entry{Key: key, Value: value})
	}

	c.AtMost("metadata", size, maxMetadata, "bytes")
	return entries
}
