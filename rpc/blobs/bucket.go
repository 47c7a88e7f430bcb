package blobs

import (
	"cmp"
	"context"
	"crypto/md5" //nolint:gosec // S3 defines Content-MD5
	"encoding/base64"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path"
	"sync"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// bucketTimeout limits one S3 request, including its retries. Reads of blobs use firstReadTimeout instead.
	bucketTimeout = time.Minute
	// maxAttempts limits how often a transfer is tried if its bytes arrive corrupted or incomplete.
	maxAttempts = 4
	// firstReadTimeout limits the first attempt to read a range of an object.
	firstReadTimeout = 5 * time.Second
	// readBackoff is the delay before the second attempt of a read. It grows linearly.
	readBackoff = 50 * time.Millisecond
)

var errBrokenResponse = errors.New("the bucket's response is incomplete")

// errChecksum is an ErrDamaged for bytes that may have been corrupted in transit, so another read can succeed.
var errChecksum = fmt.Errorf("%w", ErrDamaged)

var errNoBucket = serve.Errorf(serve.Unavailable, "the bytes are in a bucket, but this node has none: start all nodes with --bucket")

// Dir identifies the directory BUCKET/PREFIX/FOLDER/TYPE/, which holds the objects that one cluster has written for one data type.
type Dir struct {
	// Bucket has the format of --bucket. Empty means the default bucket of Buckets.
	Bucket string
	// Folder is empty unless the cluster was restored from a backup.
	Folder string
	// Type is the name of the data type's state machine.
	Type string
}

// Dial opens a network connection.
type Dial func(ctx context.Context, network, address string) (net.Conn, error)

// Buckets caches S3 clients for the default bucket, and for the buckets that a restored cluster has inherited from the cluster that was
// backed up. All of them use the credentials in the AWS_ variables. It is safe for concurrent use.
type Buckets struct {
	defaultBucket string
	dial          Dial

	mu      sync.Mutex
	clients map[string]*client // by the value of --bucket
}

// NewBuckets returns an empty client cache. defaultBucket is the value of --bucket, and may be empty. dial is nil except in tests. The
// caller must call Close.
func NewBuckets(defaultBucket string, dial Dial) *Buckets {
	return &Buckets{defaultBucket: defaultBucket, dial: dial, clients: make(map[string]*client)}
}

// Close closes the idle connections.
func (b *Buckets) Close() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, c := range b.clients {
		c.transport.CloseIdleConnections()
	}
}

// open returns a directory with the client for its bucket.
func (b *Buckets) open(d Dir) (directory, error) {
	bucketURL := cmp.Or(d.Bucket, b.defaultBucket)
	if bucketURL == "" {
		return directory{}, errNoBucket
	}

	b.mu.Lock()
	defer b.mu.Unlock()
	c := b.clients[bucketURL]
	if c == nil {
		var err error
		if c, err = newClient(bucketURL, b.dial); err != nil {
			return directory{}, err
		}
		b.clients[bucketURL] = c
	}
	return directory{c, path.Join(c.prefix, d.Folder, d.Type)}, nil
}

// find calls read with the opened directory. If the directory is in another bucket and read fails, find falls back to the same
// folder in the default bucket, where an operator may have moved inherited objects. If both fail, it returns the first error.
func (b *Buckets) find(dir Dir, read func(directory) error) error {
	try := func() error {
		d, err := b.open(dir)
		if err != nil {
			return err
		}
		return read(d)
	}

	err := try()
	if err == nil || dir.Bucket == "" || b.defaultBucket == "" || dir.Bucket == b.defaultBucket {
		return err
	}

	dir.Bucket = ""
	if try() == nil {
		return nil
	}
	return err
}

// client is an S3 client for one prefix of one bucket.
type client struct {
	s3           minio.Core
	transport    *http.Transport
	name, prefix string
}

func newClient(bucketURL string, dial Dial) (*client, error) {
	l, err := parseLocation(bucketURL)
	if err != nil {
		return nil, err
	}

	secure := l.endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, fmt.Errorf("set up TLS for the bucket: %w", err)
	}
	transport.MaxIdleConnsPerHost = 128
	if dial != nil {
		transport.DialContext = dial
		transport.Proxy = nil
	}

	// The IAM provider fetches the credentials of the pod's or instance's role.
	sources := []credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}, &credentials.IAM{Client: &http.Client{Timeout: 5 * time.Second}}}
	s3, err := minio.NewCore(l.endpoint.Host, &minio.Options{
		Creds: credentials.NewChainCredentials(sources), Secure: secure, Transport: transport, MaxRetries: 3,
		Region: cmp.Or(l.region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
	})
	if err != nil {
		return nil, fmt.Errorf("--bucket: %w", err)
	}
	return &client{*s3, transport, l.name, l.prefix}, nil
}

// directory is a Dir resolved to an S3 client and a key prefix.
type directory struct {
	*client
	path string
}

func (d directory) key(id []byte) string { return path.Join(d.path, hex.EncodeToString(id)) }

// url returns a key as s3://NAME/KEY.
func (c *client) url(key string) string { return "s3://" + c.name + "/" + key }

// put stores an object. class is a storage class, or "".
//
// The request has a Content-MD5 header, so the bucket rejects bytes that were corrupted in transit, and put sends them again. MD5 is the
// only checksum that all S3-compatible stores verify, and it satisfies S3 Object Lock.
func (c *client) put(ctx context.Context, key string, body *io.SectionReader, class string) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()

	hash := md5.New() //nolint:gosec // detects accidental corruption only
	if _, err := io.Copy(hash, io.NewSectionReader(body, 0, body.Size())); err != nil {
		return err
	}
	contentMD5 := base64.StdEncoding.EncodeToString(hash.Sum(nil))

	// The signature covers Content-MD5, so a second hash of the body would add nothing.
	options := minio.PutObjectOptions{StorageClass: class, DisableContentSha256: true}
	for attempt := 1; ; attempt++ {
		_, err := c.s3.PutObject(ctx, c.name, key, io.NewSectionReader(body, 0, body.Size()), body.Size(), contentMD5, "", options)

		// Some stores report a mismatch as InvalidDigest, which S3 reserves for a malformed header.
		code := codeOf(err)
		isCorrupted := code == "BadDigest" || code == "InvalidDigest"
		if !isCorrupted || attempt == maxAttempts {
			return err
		}
	}
}

// retryRead calls read until it succeeds, at most maxAttempts times. It retries the failures that the S3 client cannot see: a response
// that breaks off, stalls, or fails its checksum. The S3 client itself retries connection errors and 5xx responses.
func retryRead(ctx context.Context, read func(context.Context) error) error {
	// The timeout doubles, so that a stalled connection is replaced soon but a slow bucket still gets enough time.
	timeout := firstReadTimeout
	for attempt := 1; ; attempt++ {
		attemptCtx, cancel := context.WithTimeout(ctx, timeout)
		err := read(attemptCtx)
		timedOut := attemptCtx.Err() != nil
		cancel()

		isTransient := timedOut || errors.Is(err, errBrokenResponse) || errors.Is(err, errChecksum)
		if err == nil || !isTransient || attempt == maxAttempts {
			return err
		}
		if sleep.For(ctx, time.Duration(attempt)*readBackoff) != nil {
			return ctx.Err()
		}
		timeout *= 2
	}
}

// get returns size bytes from an offset. It returns ErrDamaged if the object is missing or too short. Call it inside retryRead, which
// sets its timeout.
func (c *client) get(ctx context.Context, key string, offset, size int64) ([]byte, error) {
	var options minio.GetObjectOptions
	if err := options.SetRange(offset, offset+size-1); err != nil {
		return nil, err
	}
	body, info, _, err := c.s3.GetObject(ctx, c.name, key, options)
	if code := codeOf(err); code == minio.NoSuchKey || code == minio.InvalidRange {
		return nil, ErrDamaged
	}
	if err != nil {
		return nil, err
	}
	defer body.Close()

	if info.Size >= 0 && info.Size < size {
		return nil, ErrDamaged
	}
	data := make([]byte, size)
	if _, err := io.ReadFull(body, data); err != nil {
		return nil, fmt.Errorf("%w: %w", errBrokenResponse, err)
	}
	return data, nil
}

func (c *client) delete(ctx context.Context, key string) error {
	return c.s3.RemoveObject(ctx, c.name, key, minio.RemoveObjectOptions{})
}

// codeOf returns the S3 error code, or "".
func codeOf(err error) string {
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return response.Code
}
