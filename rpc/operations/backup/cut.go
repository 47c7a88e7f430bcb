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
	attempts = 5
	// retryPause is longer than a Pause, so that failing attempts leave most of the time to commands.
	retryPause  = 2 * time.Second
	stepTimeout = 5 * time.Second
)

var (
	errTooMany = serve.Errorf(serve.Exhausted, "%d backups are running already: wait for one to end", maxBackups)
	errPlain   = serve.Invalidf("the cluster is encrypted at rest: give a key ring for the backup (--keys), or ask for an unencrypted backup (--plain)")
	// Such a backup could not be restored, but would be the newest.
	errRestoring = serve.Errorf(serve.Conflict, "a restore is unfinished: wait for it, run it again, or undo it with holdfast backup abort")
)

// cut is a pinned view of each group, such that no view has the effect of a command that another view lacks.
//
// First all leaders pause new commands. Call the moment at which all have done so T. Then each pins a view and goes on.
// Every command in a view arrived before T, so its causes were committed before T. And every view is a linearizable read
// after T, so it has these causes. No clock is involved: a leader refuses to pin if its pause or its term has ended.
type cut struct {
	node    Node
	id      string
	header  *pb.BackupHeader
	leaders []leader // of header.Shards
	renewed time.Time
}

func (s *service) cut(ctx context.Context, encryptionDecided bool) (*cut, error) {
	for attempt := 1; ; attempt++ {
		c := &cut{node: s.node, id: rand.Text(), renewed: time.Now()}
		err := c.take(ctx, encryptionDecided)
		if err == nil {
			return c, nil
		}

		c.release(ctx)
		if errors.Is(err, errPlain) || errors.Is(err, errRestoring) {
			return nil, err
		}
		if attempt == attempts || errors.Is(err, fsm.ErrHalted) { // a halt waits for an operator
			return nil, serve.Errorf(serve.Unavailable, "the backup could not start; check the cluster's health and try again: %v", err)
		}
		if err := s.sleep(ctx, retryPause); err != nil {
			return nil, err
		}
	}
}

func (c *cut) take(ctx context.Context, encryptionDecided bool) error {
	t := c.node.Topology()
	shards := []*pb.BackupShard{{Id: serve.CatalogGroup}}
	for _, s := range t.Shards {
		shards = append(shards, &pb.BackupShard{Id: s.ID, FirstSlot: uint32(s.First), LastSlot: uint32(s.Last)})
	}
	c.header = &pb.BackupHeader{ClusterId: t.Cluster.ID, Shards: shards}
	c.leaders = make([]leader, len(shards))

	// Leaders are found first, so that a shard without one does not pause the others.
	if err := c.each(ctx, func(ctx context.Context, i int) error {
		answer, err := c.node.AskLeader(ctx, shards[i].Id, topic, nil, false)
		if err != nil {
			return err
		}
		return json.Unmarshal(answer, &c.leaders[i])
	}); err != nil {
		return err
	}
	_, encrypted := c.node.EncryptionKey()
	if !encryptionDecided && (encrypted || slices.ContainsFunc(c.leaders, func(l leader) bool { return l.Encrypted })) {
		return errPlain
	}
	if err := c.each(ctx, func(ctx context.Context, i int) error {
		_, err := c.ask(ctx, i, request{Step: stepPause})
		return err
	}); err != nil {
		return err
	}
	return c.each(ctx, func(ctx context.Context, i int) error {
		answer, err := c.ask(ctx, i, request{Step: stepPin})
		if err != nil {
			return err
		}

		var p pinned
		if err := json.Unmarshal(answer, &p); err != nil {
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
		} else if !p.Slots.Covers(t.Shards[i-1].Slots()) { // the catalog may not know yet
			return errors.Join(errors.New("the shard has just split"), c.node.CatchUp(ctx, shards[i].Id))
		}
		return nil
	})
}

// each runs a step for all groups at the same time.
func (c *cut) each(ctx context.Context, step func(ctx context.Context, i int) error) error {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()

	var all errgroup.Group // it cancels no step after an error: a cancelled pause could arrive after the release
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

// ask sends a request to the node that led the i-th group when the cut began.
func (c *cut) ask(ctx context.Context, i int, q request) ([]byte, error) {
	ctx, cancel := context.WithTimeout(ctx, stepTimeout)
	defer cancel()
	q.Cut = c.id
	q.Group = c.header.Shards[i].Id
	return c.node.Ask(ctx, c.leaders[i].Node, topic, q.encode())
}

// tell sends a step for all groups. The pins of a node that misses it expire.
func (c *cut) tell(ctx context.Context, step string) {
	c.node.Broadcast(ctx, topic, request{Cut: c.id, Step: step}.encode())
}

func (c *cut) release(ctx context.Context) { c.tell(context.WithoutCancel(ctx), stepRelease) }
