package blobs

import (
	"context"
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// MaxCheckBatch is the maximum number of objects to pass to one call of Check.
const MaxCheckBatch = 256

// Check returns the URLs of the objects that are missing or corrupt. To detect truncation, it reads the last block of each object and
// verifies its checksum. If keys cannot decrypt an object's data key, Check verifies only the object's length. An error means that the
// bucket could not be read.
func (b *Buckets) Check(ctx context.Context, dir Dir, objects []*pb.StoredObject, keys *fieldcrypt.Cipher) (missing []string, _ error) {
	d, err := b.open(dir)
	if err != nil {
		return nil, err
	}

	const parallel = 32
	urls, err := calls.Map(ctx, parallel, objects, func(ctx context.Context, object *pb.StoredObject) (string, error) {
		err := b.find(dir, func(d directory) error {
			return retryRead(ctx, func(ctx context.Context) error { return d.check(ctx, object, keys) })
		})
		if errors.Is(err, ErrDamaged) {
			return d.url(d.key(object.Id)), nil
		}
		return "", err
	})
	if err != nil {
		return nil, fmt.Errorf("read the bucket at %s: %w", d.url(d.path), err)
	}
	return slices.DeleteFunc(urls, func(url string) bool { return url == "" }), nil
}

func (d directory) check(ctx context.Context, object *pb.StoredObject, keys *fieldcrypt.Cipher) error {
	size := int64(object.Size)
	c, err := openObjectCipher(keys, object.Id, object.SealedKey)
	if errors.Is(err, errNoKey) {
		_, err := d.get(ctx, d.key(object.Id), encryptedSize(size)-1, 1)
		return err
	}
	if err != nil {
		return err
	}

	start := (size - 1) / machine.BlockSize * machine.BlockSize
	block, err := c.read(ctx, d, object.Id, start, size-start)
	if err != nil {
		return err
	}
	if checksum(block) != object.LastChecksum {
		return errChecksum
	}
	return nil
}
