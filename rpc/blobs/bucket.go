package blobs

import (
	"cmp"
	"context"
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

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// bucketTimeout limits one S3 request, including its retries.
const bucketTimeout = time.Minute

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
func (c *client) put(ctx context.Context, key string, body *io.SectionReader, class string) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()

	// The blob's record has checksums, so the S3 request signature need not cover the body.
	options := minio.PutObjectOptions{StorageClass: class, DisableContentSha256: true}
	_, err := c.s3.PutObject(ctx, c.name, key, body, body.Size(), "", "", options)
	return err
}

// get returns size bytes from an offset. It returns ErrDamaged if the object is missing or too short.
func (c *client) get(ctx context.Context, key string, offset, size int64) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()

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
	_, err = io.ReadFull(body, data)
	return data, err
}

func (c *client) delete(ctx context.Context, key string) error {
	return c.s3.RemoveObject(ctx, c.name, key, minio.RemoveObjectOptions{})
}

// codeOf returns the S3 error code, or "".
func codeOf(err error) string {
	response, _ := errors.AsType[minio.ErrorResponse](err)
	return response.Code
}
