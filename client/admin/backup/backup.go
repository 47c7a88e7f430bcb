// Package backup makes backups of a running cluster. Package storage/backup lists, verifies and prunes them.
//
// This package is separate from package client, so that programs that make no backups do not link the compression library.
package backup

import (
	"context"
	"errors"
	"io"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/storage/backup/save"
)

// The settings and the result of Create.
type (
	Options = save.Options
	Result  = save.Result
)

// Create adds a backup to a directory on this machine. conn is the result of Client.Conn. The client's credential needs the grant
// admin:*.
// After an error, earlier backups are intact, and Create can be called again.
func Create(ctx context.Context, conn grpc.ClientConnInterface, dir string, o Options) (Result, error) {
	return save.ToDir(ctx, dir, func(ctx context.Context, req *pb.BackupRequest, receive func(*pb.BackupPart) error) error {
		ctx, cancel := context.WithCancel(ctx)
		defer cancel()

		stream, err := pb.NewBackupsClient(conn).Backup(ctx, req)
		for err == nil {
			var part *pb.BackupPart
			if part, err = stream.Recv(); errors.Is(err, io.EOF) {
				return nil
			} else if err == nil {
				err = receive(part)
			}
		}
		return err
	}, o)
}
