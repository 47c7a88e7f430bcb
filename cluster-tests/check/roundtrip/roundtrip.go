// Package roundtrip backs up a cluster, restores the backup into a new cluster, and compares the two row by row. The
// simulation, chaos and malicious-client tests all end with this check, so any data that a cluster accepted during
// those tests must also be restorable.
package roundtrip

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"strconv"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/backup"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	stored "github.com/holdfastdb/holdfast/storage/backup"
)

// copyShards differs from the tests' initial shard count, so that the restore has to redistribute rows.
const copyShards = 5

// Check backs up the cluster behind conn and restores the backup into an in-memory cluster. The credentials of conn need the
// admin grant. Check returns the rows of the backup, and an error if the restored cluster's rows differ. It works in real and
// in virtual time.
//
// If afterBackup is not nil, it is called between the backup and the restore.
func Check(ctx context.Context, conn grpc.ClientConnInterface, afterBackup func() error) (Rows, error) {
	dir, err := os.MkdirTemp("", "holdfast-roundtrip-*")
	if err != nil {
		return nil, err
	}
	defer func() { _ = os.RemoveAll(dir) }() // a leftover is only a temporary folder

	if _, err := backup.Create(ctx, conn, dir, &backup.CreateOptions{AllowUnencrypted: true}); err != nil {
		return nil, fmt.Errorf("back up: %w", err)
	}
	if afterBackup != nil {
		if err := afterBackup(); err != nil {
			return nil, err
		}
	}

	b, err := stored.Open(ctx, dir, "", nil)
	if err != nil {
		return nil, err
	}
	defer b.Close()

	original, err := readBackup(ctx, b)
	if err != nil {
		return nil, fmt.Errorf("read the backup: %w", err)
	}
	if len(original) == 0 {
		return nil, errors.New("the backup has no rows to compare")
	}

	restored, err := restore(ctx, b)
	if err != nil {
		return original, fmt.Errorf("restore: %w", err)
	}
	if err := restored.CheckBetween(original, original); err != nil {
		return original, fmt.Errorf("the restored cluster differs from the backup: %w", err)
	}
	return original, nil
}

func readBackup(ctx context.Context, b *stored.Backup) (Rows, error) {
	rows := make(Rows)
	for _, group := range b.Shards {
		for _, t := range group.Types {
			err := b.Rows(ctx, &t, func(key, value []byte) error { return rows.add(group.ID, key, value) })
			if err != nil {
				return nil, err
			}
		}
	}
	return rows, nil
}

// restore loads a backup into a node in memory, and returns the node's rows.
func restore(ctx context.Context, b *stored.Backup) (_ Rows, err error) {
	machines := network.New(1)
	p, err := startCopy(ctx, machines.Host("10.9.0.1"), b)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, p.Close(context.WithoutCancel(ctx))) }()
	if err := p.WaitReady(ctx); err != nil {
		return nil, err
	}

	sdk, err := client.Dial(ctx, client.Config{Addrs: []string{p.GRPCAddr()}, Dial: machines.Host("10.9.0.2").Dial})
	if err != nil {
		return nil, err
	}
	defer sdk.Close()

	conn := &inspector{ClientConnInterface: sdk.Conn(), node: p.Node}
	if _, err := load.Run(ctx, conn, b, load.Options{}); err != nil {
		return nil, err
	}
	return conn.rows, nil
}

func startCopy(ctx context.Context, host *network.Host, b *stored.Backup) (*process.Process, error) {
	const grpcPort, peerPort, gossipPort, httpPort = 7400, 7401, 7402, 7480
	packets, err := host.ListenGossip(gossipPort)
	if err != nil {
		return nil, err
	}

	// Clock faults can leave shard time ahead of the true time, and a cluster rejects a backup dated in the future.
	var ahead time.Duration
	for _, group := range b.Shards {
		ahead = max(ahead, time.Until(time.UnixMilli(group.Time)))
	}

	return process.Start(ctx, process.Config{
		GRPC: host.Addr(grpcPort), HTTP: host.Addr(httpPort), Peer: host.Addr(peerPort),
		Anonymous: access.Unrestricted(access.AnonymousName).Grants,
		Listen: func(_ context.Context, addr string) (net.Listener, error) {
			_, port, _ := net.SplitHostPort(addr) // it is one of the addresses above
			number, _ := strconv.Atoi(port)
			return host.Listen(number)
		},
		Dial: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) },
		Node: node.Config{
			Name: "copy", Dir: "data", FS: vfs.NewMem(), Gossip: host.Addr(gossipPort), GossipTransport: packets, Dial: host.Dial,
			Bootstrap: true, Shards: copyShards, Replicas: 1, Timing: shard.Timing{Heartbeat: 200 * time.Millisecond},
			Logger: slog.New(slog.DiscardHandler), Clock: func() time.Time { return time.Now().Add(ahead) },
		},
	})
}

// inspector intercepts FinishRestore to read the node's rows while the restore still blocks writes. Afterwards, sweeps and
// leader jobs would change them.
type inspector struct {
	grpc.ClientConnInterface
	node *node.Node
	rows Rows
}

// Invoke implements grpc.ClientConnInterface.
func (i *inspector) Invoke(ctx context.Context, method string, req, resp any, options ...grpc.CallOption) error {
	if method == pb.Restore_FinishRestore_FullMethodName && i.rows == nil {
		if err := i.inspect(); err != nil {
			return err
		}
	}
	return i.ClientConnInterface.Invoke(ctx, method, req, resp, options...)
}

func (i *inspector) inspect() error {
	rows := make(Rows)
	for id := range uint32(copyShards + 1) {
		group, ok := i.node.Group(id)
		if !ok {
			return fmt.Errorf("the node has no replica of group %d", id)
		}
		if err := errors.Join(rows.AddGroup(id, group), checkInvariants(id, group)); err != nil {
			return err
		}
	}

	i.rows = rows
	return nil
}

// checkInvariants validates the shard-wide rows, such as totals. A restore merges these rows instead of copying them, so the
// comparison of Rows does not cover them.
func checkInvariants(id uint32, group *shard.Group) error {
	if id == serve.CatalogGroup {
		return nil
	}
	view, err := group.View()
	if err != nil {
		return err
	}
	defer view.Close()

	first, last := catalog.SplitSlots(id-1, copyShards)
	types, _ := serve.StateMachines(all.Types)
	for _, t := range types {
		if err := t.CheckBackup(view, fsm.SlotRange{First: first, Last: last}, group.Applied().Time); err != nil {
			return fmt.Errorf("restored shard %d: %s: %w", id, t.Name, err)
		}
	}
	return nil
}
