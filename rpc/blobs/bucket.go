package blobs

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path"
	"time"

	"github.com/minio/minio-go/v7"
	"github.com/minio/minio-go/v7/pkg/credentials"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// bucketTimeout limits one call with its retries.
const bucketTimeout = time.Minute

var errNoBucket = serve.Errorf(serve.Unavailable, "the bytes are in a bucket, but this node has none: start all nodes with --bucket")

// bucket has the objects of one data type. A nil bucket fails all calls.
type bucket struct {
	client       minio.Core
	transport    *http.Transport
	name, prefix string
}

func openBucket(text, folder string, env serve.Env) (*bucket, error) {
	l, err := parseLocation(text)
	if err != nil {
		return nil, err
	}
	secure := l.endpoint.Scheme == "https"
	transport, err := minio.DefaultTransport(secure)
	if err != nil {
		return nil, fmt.Errorf("set up TLS for the bucket: %w", err)
	}
	transport.MaxIdleConnsPerHost = 128
	if env.Dial != nil {
		transport.DialContext, transport.Proxy = env.Dial, nil
	}
	// The last one asks for the role of the pod or the instance.
	sources := []credentials.Provider{&credentials.EnvAWS{}, &credentials.FileAWSCredentials{}, &credentials.IAM{Client: &http.Client{Timeout: 5 * time.Second}}}
	client, err := minio.NewCore(l.endpoint.Host, &minio.Options{
		Creds: credentials.NewChainCredentials(sources), Secure: secure, Transport: transport, MaxRetries: 3,
		Region: cmp.Or(l.region, os.Getenv("AWS_REGION"), os.Getenv("AWS_DEFAULT_REGION")),
	})
	if err != nil {
		return nil, fmt.Errorf("--bucket: %w", err)
	}
	return &bucket{*client, transport, l.name, path.Join(l.prefix, folder)}, nil
}

func (b *bucket) key(id []byte) string { return path.Join(b.prefix, hex.EncodeToString(id)) }

func (b *bucket) put(ctx context.Context, id, data []byte, class string) error {
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	// The record has checksums, so the signature need not cover the bytes.
	options := minio.PutObjectOptions{StorageClass: class, DisableContentSha256: true}
	_, err := b.client.PutObject(ctx, b.name, b.key(id), bytes.NewReader(data), int64(len(data)), "", "", options)
	return err
}

// get returns size bytes from an offset. It returns ErrDamaged if the object is missing or too short.
func (b *bucket) get(ctx context.Context, id []byte, offset, size int64) ([]byte, error) {
	if b == nil {
		return nil, errNoBucket
	}
	ctx, cancel := context.WithTimeout(ctx, bucketTimeout)
	defer cancel()
	var options minio.GetObjectOptions
	if err := options.SetRange(offset, offset+size-1); err != nil {
		return nil, err
	}
	body, info, _, err := b.client.GetObject(ctx, b.name, b.key(id), options)
	if refusal, ok := errors.AsType[minio.ErrorResponse](err); ok && (refusal.Code == minio.NoSuchKey || refusal.Code == minio.InvalidRange) {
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

func (b *bucket) delete(ctx context.Context, id []byte) error {
	if b == nil {
		return errNoBucket
	}
	return b.client.RemoveObject(ctx, b.name, b.key(id), minio.RemoveObjectOptions{})
}
