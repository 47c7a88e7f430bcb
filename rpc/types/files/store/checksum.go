package store

import (
	"bytes"
	"cmp"
	"crypto/md5"
	"crypto/sha1"
	"crypto/sha256"
	"crypto/sha512"
	"encoding/base64"
	"encoding/hex"
	"errors"
	"hash"
	"io"
	"net/http"
	"strings"

	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ChecksumAlgorithms lists the keys of hashes, in the format of the header Tus-Checksum-Algorithm.
const ChecksumAlgorithms = "md5,sha1,sha256,sha512"

var hashes = map[string]func() hash.Hash{"md5": md5.New, "sha1": sha1.New, "sha256": sha256.New, "sha512": sha512.New}

// statusChecksumMismatch is the status that tus defines for a wrong Upload-Checksum.
const statusChecksumMismatch = 460

// Body is the body of an upload request, with the checksums that the request's headers declare for it.
type Body struct {
	io.ReadCloser
	// FileSHA256 is the expected digest of the whole file in hex, if a header gives one.
	FileSHA256 string

	checksums []checksum
	readErr   error
}

type checksum struct {
	header string
	want   []byte
	got    hash.Hash
}

// NewBody wraps the body of r. It returns an Invalid error for a checksum, range or encoding that it would otherwise ignore.
func NewBody(r *http.Request) (*Body, error) {
	for _, name := range []string{"Repr-Digest", "Content-Range"} {
		if r.Header.Get(name) != "" {
			return nil, serve.Invalidf("the header %s is not supported: use Content-Digest for a checksum, and tus to resume", name)
		}
	}
	if encoding := r.Header.Get("Content-Encoding"); encoding != "" && !strings.EqualFold(encoding, "identity") {
		return nil, serve.Invalidf("the header Content-Encoding must be identity: send the plain bytes")
	}

	b := &Body{ReadCloser: r.Body}
	var errs []error
	for _, value := range r.Header.Values("Upload-Checksum") {
		algorithm, digest, _ := strings.Cut(value, " ")
		errs = append(errs, b.expect("Upload-Checksum", algorithm, digest))
	}
	for _, digest := range r.Header.Values("Content-MD5") {
		errs = append(errs, b.expect("Content-MD5", "md5", digest))
	}
	for _, value := range r.Header.Values("Content-Digest") { // RFC 9530, such as sha-256=:BASE64:
		for member := range strings.SplitSeq(value, ",") {
			algorithm, digest, _ := strings.Cut(strings.TrimSpace(member), "=")
			errs = append(errs, b.expect("Content-Digest", strings.ReplaceAll(algorithm, "-", ""), strings.Trim(digest, ":")))
		}
	}
	return b, cmp.Or(errs...)
}

// expect adds a checksum. digest is in base64.
func (b *Body) expect(header, algorithm, digest string) error {
	newHash, ok := hashes[strings.ToLower(algorithm)]
	if !ok {
		return serve.Invalidf("the algorithm in %s must be one of %s", header, ChecksumAlgorithms)
	}
	if len(b.checksums) == len(hashes) {
		return serve.Invalidf("a request can have at most %d checksums", len(hashes))
	}

	want, err := base64.StdEncoding.DecodeString(digest)
	if err != nil {
		return serve.Invalidf("the checksum in %s must be in base64", header)
	}

	// tus-php sends the digest of the whole file with every request, and encodes it in hex first.
	raw, err := hex.DecodeString(string(want))
	if err == nil && len(raw) == sha256.Size && header == "Upload-Checksum" && algorithm == "sha256" {
		b.FileSHA256 = string(want)
		return nil
	}

	b.checksums = append(b.checksums, checksum{header: header, want: want, got: newHash()})
	return nil
}

// Continues declares that the body is a chunk of f. A FileSHA256 that f was not created with then counts as the checksum of the
// chunk, because nothing else would verify it. Partial uploads are exempt: tus-php sends them the digest of the joined file.
func (b *Body) Continues(f *state.File) {
	want, _ := hex.DecodeString(b.FileSHA256) // cannot fail: expect has decoded it
	if len(want) > 0 && f.Kind != state.Kind_PARTIAL && !bytes.Equal(want, f.ExpectedSha256) {
		b.checksums = append(b.checksums, checksum{header: "Upload-Checksum", want: want, got: sha256.New()})
	}
}

// Read implements io.Reader.
func (b *Body) Read(p []byte) (int, error) {
	n, err := b.ReadCloser.Read(p)
	for _, c := range b.checksums {
		c.got.Write(p[:n])
	}

	if err != nil && !errors.Is(err, io.EOF) {
		b.readErr = err
	}
	return n, err
}

// Verify compares the bytes that have been read with the checksums. It returns a RejectedError if they differ.
func (b *Body) Verify() error {
	if b.readErr != nil {
		return serve.Errorf(serve.Unavailable, "the body has ended early: %v", b.readErr)
	}

	for _, c := range b.checksums {
		if bytes.Equal(c.got.Sum(nil), c.want) {
			continue
		}

		status := http.StatusBadRequest
		if c.header == "Upload-Checksum" {
			status = statusChecksumMismatch
		}
		return rejectf(status, "the body does not match its %s, and was discarded: send it again", c.header)
	}
	return nil
}
