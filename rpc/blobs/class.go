package blobs

import (
	"context"
	"io"
	"net/http"
	"strings"
	"time"

	"github.com/minio/minio-go/v7"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// probeTimeout limits CheckStorageClass, and leaves its caller time to finish the request.
const probeTimeout = 2 * time.Second

// CheckStorageClass writes and deletes a small object, to find out whether the bucket accepts a storage class. Each provider has its
// own classes, so no fixed list would do. The error has the kind serve.Invalid if the class is rejected; any other error means that the
// bucket could not be asked. Without a bucket, every class is accepted.
func (s *Store) CheckStorageClass(ctx context.Context, class string) error {
	if !s.HasBucket() {
		return nil
	}

	layout, err := LayoutOf(s.node, s.typeID, s.typeName)
	if err != nil {
		return err
	}
	d, err := s.buckets.open(layout.dir(layout.home()))
	if err != nil {
		return err
	}

	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()

	// Providers disagree on the error code for an unknown class. The class is at fault if the same write succeeds without it.
	err = d.probe(ctx, class)
	if isPermanent(err) && d.probe(ctx, "") == nil {
		return storageClassError(class)
	}
	return err
}

// probe writes and deletes the object FOLDER/TYPE.probe.
func (d directory) probe(ctx context.Context, class string) error {
	const content = "probe"
	key := d.path + ".probe"
	if err := d.put(ctx, key, io.NewSectionReader(strings.NewReader(content), 0, int64(len(content))), class); err != nil {
		return err
	}

	_ = d.delete(ctx, key) // the next probe overwrites a leftover
	return nil
}

// isPermanent reports whether the bucket has rejected a request that it would also reject on a retry.
func isPermanent(err error) bool {
	status := minio.ToErrorResponse(err).StatusCode
	return status == http.StatusBadRequest || status == http.StatusForbidden || status == http.StatusNotImplemented
}

func storageClassError(class string) error {
	return serve.Invalidf("the bucket rejects the storage_class %.64q: set one that its provider offers, such as STANDARD; names are case-sensitive", class)
}
