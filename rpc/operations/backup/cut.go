package backup

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxAttempts = 5
	// retryInterval is longer than a Pause, so that commands can run most of the time even if attempts keep failing.
	retryInterval = 2 * time.Second
	stepTimeout   = 5 * time.Second
)

var (
	errTooManyBackups      = serve.Errorf(serve.Exhausted, "%d backups are running already: wait for one to end", maxBackups)
	errEncryptionUndecided = serve.Invalidf("the cluster is encrypted at rest: give a key ring for the backup (--keys), or ask for an unencrypted backup (--plain)")
	// A backup taken during a restore would be unusable, yet a later restore would choose it as the newest.
	errRestoring = serve.Errorf(serve.Conflict, "a restore is unfinished: wait for it, run it again, or undo it with holdfast backup abort")
)

// cut is a causally consistent snapshot of the cluster: one pinned view per group, such that no view contains the effect of a
// command that is missing from another view.
//
// First, all leaders pause new commands. Let T be the moment at which all of them have paused. Each leader then pins a view and
// resumes. Every command in a view arrived before T, so its causes were committed before T. Every view is a linearizable read
// after T, so it includes those causes. The protocol does not compare clocks: a leader rejects the pin request if its pause or its
// term has ended.
type cut struct {
	node      Node
	id        string
	header    *pb.BackupHeader
	leaders   []leader  // parallel to header.Shards
	renewedAt time.Time // when the pins were last renewed
}

// cut takes a cut, with retries. The caller must release it. encryptionDecided means that the client has chosen explicitly between
// an encrypted and a plaintext backup.
func (s *service) cut(ctx context.Context, encryptionDecided bool) (*cut, error) {
	for attempt := 1; ; attempt++ {
		c := &cut{node: s.node, id: rand.Text(), renewedAt: time.Now()}
		err := c.take(ctx, encryptionDecided)
		if err == nil {
			return c, nil
		}

		c.release(ctx)
		if errors.Is(err, errEncryptionUndecided) || errors.Is(err, errRestoring) {
			return nil, err
		}
		if attempt == maxAttempts || errors.Is(err, fsm.ErrHalted) { // retrying cannot help: a halt needs an operator
			return nil, serve.Errorf(serve.Unavailable, "the backup could not start; check the cluster's health and try again: %v", err)
		}
		if err := s.sleep(ctx, retryInterval); err != nil {
			return nil, err
		}
	}
}

// take makes one attempt at the protocol: it finds all leaders, pauses them, and pins their views.
func (c *cut) take(ctx context.Context, encryptionDecided bool) error {
	t := c.node.Topology()
	shards := []*pb.BackupShard{{Id: serve.CatalogGroup}}
	for _, s := range t.Shards {
		shards = append(shards, &pb.BackupShard{Id: s.ID, FirstSlot: uint32(s.First), LastSlot: uint32(s.Last)})
	}
	c.header = &pb.BackupHeader{ClusterId: t.Cluster.ID, Shards: shards}
	c.leaders = make([]leader, len(shards))

	// Leaders are found first, so that no shard is paused in vain because another one has no leader.
	if err := c.each(ctx, func(ctx context.Context, i int) error {
		resp, err := c.node.CallLeader(ctx, shards[i].Id, topic, nil, false)
		if err != nil {
			return err
		}
		return json.Unmarshal(resp, &c.leaders[i])
	}); err != nil {
		return err
	}

	_, encrypted := c.node.EncryptionKey()
	if !encryptionDecided && (encrypted || slices.ContainsFunc(c.leaders, func(l leader) bool { return l.Encrypted })) {
		return errEncryptionUndecided
	}

	if err := c.each(ctx, func(ctx context.Context, i int) error {
		_, err := c.callLeader(ctx, i, request{Step: stepPause})
		return err
	}); err != nil {
		return err
	}

	return c.each(ctx, func(ctx context.Context, i int) error {
		resp, err := c.callLeader(ctx, i, request{Step: stepPin})
		if err != nil {
			return err
		}

		var p pinned
		if err := json.Unmarshal(resp, &p); err != nil {
			return err
		}
		if p.Restoring {
			return errRestoring
		}

		shards[i].Index = p.Index
		shards[i].Term = p.Term
		shards[i].Time = p.Time

		if shards[i].Id == serve.CatalogGroup {
			c.header.Level, c.header.Created = uint32(p.Level), timestamppb.Now()
		} else if !p.Slots.Covers(t.Shards[i-1].Slots()) { // the topology predates a split
			return errors.Join(errors.New("the shard has just split"), c.node.CatchUp(ctx, shards[i].Id))
		}
		return nil
	})
}

// each runs one step of the protocol concurrently for all Raft groups.
func (c *cut) each(ctx context.Context, step func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	var all errgroup.Group // no WithContext: a cancelled pause request could arrive after the release
	for i, s := range c.header.Shards {
		all.Go(func() error {
			if err := step(ctx, i); err != nil {
				return fmt.Errorf("group %d: %w", s.Id, err)
			}
			return nil
		})
	}
	return all.Wait()
}

// callLeader sends a request to the node that led the i-th group when the cut began.
func (c *cut) callLeader(ctx context.Context, i int, req request) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	req.Cut = c.id
	req.Group = c.header.Shards[i].Id
	return c.node.CallNode(ctx, c.leaders[i].Node, topic, req.encode())
}

// broadcast sends a step that applies to all groups. Delivery is best effort: if a node misses the message, its pins expire.
func (c *cut) broadcast(ctx context.Context, step string) {
	c.node.Broadcast(ctx, topic, request{Cut: c.id, Step: step}.encode())
}

func (c *cut) release(ctx context.Context) { c.broadcast(context.WithoutCancel(ctx), stepRelease) }
