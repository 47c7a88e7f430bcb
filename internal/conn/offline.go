package conn

import (
	"context"
	"fmt"
	"math"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// noShard is a placeholder shard that owns all hash slots until the first cluster map arrives. Operations sent to it fail with errOffline.
const noShard = math.MaxUint32

var errOffline = fmt.Errorf("%w: no node has responded since the client was created", ErrUnavailable)

func offlineRoutes() *routes { return &routes{shards: []*pb.ShardInfo{{Shard: noShard}}} }

// CheckOnline returns an ErrUnavailable if no node has responded yet, which is only possible with Config.AllowOffline.
func (c *Conn) CheckOnline() error {
	if c.routes.Load().shards[0].Shard == noShard {
		return errOffline
	}
	return nil
}

// WaitOnline waits until CheckOnline returns nil. It returns false if ctx ends or c is closed first.
func (c *Conn) WaitOnline(ctx context.Context) bool {
	select {
	case <-c.online:
		return true
	case <-ctx.Done():
	case <-c.Done():
	}
	return false
}
