// Package backup makes backups of a running cluster.
//
//	result, err := backup.Create(ctx, c.Conn(), "./backups", nil)
//
// A directory holds any number of backups, and stores the data that they have in common only once. A backup contains every write that
// was acknowledged before it began. The command holdfast backup and package storage/backup list, verify and prune backups.
//
// client.Client has no method for this package, so that programs that make no backups do not link the compression library.
package backup

import (
	"cmp"
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/storage/backup/save"
)

// Ring is a set of keys for authenticated encryption.
type Ring interface {
	// Encrypt encrypts with the primary key.
	Encrypt(plaintext, associated []byte) ([]byte, error)
	// Decrypt decrypts what any key of the ring has encrypted.
	Decrypt(ciphertext, associated []byte) ([]byte, error)
	// Primary returns the id of the primary key.
	Primary() uint32
}

// CreateOptions are the optional arguments of [Create].
type CreateOptions struct {
	// Ring encrypts the backup.
	Ring Ring
	// AllowUnencrypted allows a backup without Ring of a cluster that is encrypted at rest.
	AllowUnencrypted bool
	// Rate limits the bytes per second, before compression. The default is 64 MiB.
	Rate int64
	// Progress is called with the position of the current shard (0 for the catalog), the number of shards without the catalog,
	// and the bytes received so far.
	Progress func(shard, shards int, bytes int64)
}

// Result describes a complete backup.
type Result struct {
	// ID identifies the backup in its directory.
	ID        string
	CreatedAt time.Time
	ClusterID string
	// Rows and Bytes are the size of the backup before compression.
	Rows, Bytes int64
	// BytesWritten is the size of the data that the directory did not have yet.
	BytesWritten int64
}

// Create adds a backup to a directory on this machine. cc is the result of client.Client.Conn, whose credential needs the grant admin:*.
//
// Create does not retry. After an error, earlier backups are intact, and it can be called again. Errors of the cluster match the
// variables of package client, such as client.ErrUnavailable. Errors of the directory and of the Ring do not.
func Create(ctx context.Context, cc grpc.ClientConnInterface, dir string, opts *CreateOptions) (*Result, error) {
	opts = cmp.Or(opts, &CreateOptions{})
	saved, err := save.ToDir(ctx, dir, save.FromNode(cc), save.Options{
		Ring: opts.Ring, AllowUnencrypted: opts.AllowUnencrypted, Rate: opts.Rate, Progress: opts.Progress,
	})
	if err != nil {
		return nil, sdkError(err)
	}

	rows, bytes := saved.Size()
	return &Result{
		ID: saved.ID, CreatedAt: saved.Created, ClusterID: saved.ClusterID,
		Rows: rows, Bytes: bytes, BytesWritten: saved.BytesWritten,
	}, nil
}

// sdkError converts the error of the stream or of the context to an SDK error. It returns other errors unchanged.
func sdkError(err error) error {
	_, isStatus := status.FromError(err)
	if isStatus || errors.Is(err, context.Canceled) || errors.Is(err, context.DeadlineExceeded) {
		return conn.FromStream(err)
	}
	return err
}
