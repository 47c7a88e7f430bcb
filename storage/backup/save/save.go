// Package save writes a backup, streamed from a node, to a backup directory.
package save

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/storage/backup"
)

// Source streams a backup by calling receive for each part. It returns nil only if all parts were delivered.
type Source func(ctx context.Context, req *pb.BackupRequest, receive func(*pb.BackupPart) error) error

// FromNode returns a Source that streams a backup over a gRPC connection.
func FromNode(cc grpc.ClientConnInterface) Source {
	return func(ctx context.Context, req *pb.BackupRequest, receive func(*pb.BackupPart) error) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()

		stream, err := pb.NewBackupsClient(cc).Backup(ctx, req)
		if err != nil {
			return err
		}

		for {
			part, err := stream.Recv()
			if errors.Is(err, io.EOF) {
				return nil
			}
			if err != nil {
				return err
			}

			if err := receive(part); err != nil {
				return err
			}
		}
	}
}

// Options are the settings of one backup. All are optional.
type Options struct {
	// Ring encrypts the backup.
	Ring backup.Ring
	// AllowUnencrypted allows an unencrypted backup of a cluster that is encrypted at rest.
	AllowUnencrypted bool
	// Rate limits the bytes per second, before compression. The default is 64 MiB.
	Rate int64
	// Progress is called with the position of the current shard (0 for the catalog), the number of shards without the catalog,
	// and the bytes received so far.
	Progress func(shard, shards int, bytes int64)
}

// Result describes a complete backup.
type Result struct {
	*backup.Manifest
	// BytesWritten is the size of the chunks that the directory did not have yet.
	BytesWritten int64
}

var errHeader = errors.New("the node did not send exactly one header before the rows")

// ToDir streams a backup from source into dir and commits it.
func ToDir(ctx context.Context, dir string, source Source, o Options) (Result, error) {
	var header *pb.BackupHeader
	var w *backup.Writer
	var shard int
	var bytes int64

	req := &pb.BackupRequest{BytesPerSecond: o.Rate, EncryptionDecided: o.Ring != nil || o.AllowUnencrypted}
	err := source(ctx, req, func(p *pb.BackupPart) (err error) {
		// The first part must have a header, and all later parts must have none.
		isFirst := header == nil
		hasHeader := p.Header != nil
		if isFirst != hasHeader {
			return errHeader
		}

		if isFirst {
			header = p.Header
			w, err = backup.Create(ctx, dir, manifest(header), o.Ring)
			return err
		}

		err = backup.EachRow(p.Rows, func(key, value []byte) error {
			bytes += int64(len(key) + len(value))
			return w.Add(p.Shard, key, value)
		})

		for shard < len(header.Shards) && header.Shards[shard].Id != p.Shard {
			shard++
		}

		if o.Progress != nil {
			o.Progress(shard, len(header.Shards)-1, bytes)
		}
		return err
	})

	if w != nil {
		defer w.Close()
	} else if err == nil {
		err = errHeader
	}

	if err != nil {
		return Result{}, err
	}

	names := make(map[uint8]string)
	for id, name := range header.TypeNames {
		names[uint8(id)] = name
	}

	m, err := w.Commit(names)
	return Result{Manifest: m, BytesWritten: w.BytesWritten()}, err
}

func manifest(h *pb.BackupHeader) backup.Manifest {
	m := backup.Manifest{Created: h.Created.AsTime(), ClusterID: h.ClusterId, Version: h.Version, Level: int(h.Level), Bucket: h.Bucket}
	for _, s := range h.Shards {
		m.Shards = append(m.Shards, backup.Shard{
			ID: s.Id, First: uint16(s.FirstSlot), Last: uint16(s.LastSlot), Index: s.Index, Term: s.Term, Time: s.Time,
		})
	}
	return m
}
