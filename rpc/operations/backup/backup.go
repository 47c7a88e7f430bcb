// Package backup backs up a running cluster, either by streaming to a client or on a schedule to a local directory.
package backup

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/backup"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	format "github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxBackups is how many backups may run at the same time.
const maxBackups = 4

// Rates in bytes per second. Even at MinRate, pins are renewed long before they expire.
const (
	DefaultRate = 64 << 20
	MinRate     = 64 << 10
)

// Node is what backups need from a node.
type Node interface {
	serve.Node
	ID() string
	EncryptionKey() (id uint32, ok bool)
	// Ask is like Gather, but calls a single member.
	Ask(ctx context.Context, nodeID, topic string, request []byte) ([]byte, error)
	// Pause briefly blocks new commands. This node must be the group's leader.
	Pause(group uint32) (Pause, error)
}

// Pause is described in package node/shard.
type Pause interface {
	Pin(context.Context) (kv.View, error)
	End()
}

// Options configures the service.
type Options struct {
	// Version is the version of the binary.
	Version  string
	Schedule Schedule
}

// Type declares the service for a node with the given data types.
func Type(o Options, types []serve.Type) serve.Type {
	shards, inCatalog := serve.States(types)
	names := []string{0: "expiry", catalog.TypeID: "catalog"}
	for _, t := range append(shards, inCatalog...) {
		for len(names) <= int(t.ID) {
			names = append(names, "")
		}
		names[t.ID] = t.Name
	}

	return serve.Type{
		Area:     access.Everything,
		Services: []protoreflect.FullName{"holdfast.backup.v1.Backups"},
		Open:     func(env serve.Env) (*serve.Service, error) { return open(env, o, names), nil },
	}
}

type service struct {
	node    Node // nil in clusters without Raft, which tests use
	version string
	bucket  string
	names   []string
	closing <-chan struct{}
	running chan struct{} // semaphore
}

func open(env serve.Env, o Options, names []string) *serve.Service {
	bucket := blobs.OptionsOf(env)
	s := &service{version: o.Version, bucket: bucket.Bucket, names: names, closing: env.Closing, running: make(chan struct{}, maxBackups)}
	out := &serve.Service{Ops: []serve.Op{serve.Stream("Backup", serve.Admin, serve.ConfigChange, s.serve)}}
	if s.node, _ = env.Node.(Node); s.node == nil {
		return out
	}

	ctx, stop := context.WithCancel(context.Background())
	pins := newPins(ctx, s.node)
	var work sync.WaitGroup

	if o.Schedule.Dir != "" {
		j := newJob(o.Schedule, env.Log, s.node.Topology, s.copy)
		j.checkRetention(bucket)
		out.Metrics = j.metrics()
		out.HealthIssues = j.healthIssues
		work.Go(func() { j.run(ctx) })
	}

	out.Close = func() {
		stop()
		work.Wait()
		pins.wait()
	}
	return out
}

func (s *service) serve(st grpc.BidiStreamingServer[pb.BackupRequest, pb.BackupPart]) error {
	req, err := st.Recv()
	if err != nil {
		return err
	}

	// Scheduled backups do not take a concurrency slot, so stalled clients cannot block them once their pins have expired.
	select {
	case s.running <- struct{}{}:
		defer func() { <-s.running }()
	default:
		return errTooMany
	}
	return s.copy(st.Context(), req, st.Send)
}

// copy takes a consistent cut of the cluster and sends its header and rows.
func (s *service) copy(ctx context.Context, req *pb.BackupRequest, send func(*pb.BackupPart) error) error {
	rate := cmp.Or(req.BytesPerSecond, DefaultRate)
	switch {
	case rate < MinRate:
		return serve.Invalidf("the rate must be at least %d bytes per second", MinRate)
	case s.node == nil || s.node.Topology() == nil:
		return serve.ErrNoTopology
	}

	c, err := s.cut(ctx, req.EncryptionDecided)
	if err != nil {
		return err
	}
	defer c.release(ctx)

	c.header.Version = s.version
	c.header.TypeNames = s.names
	c.header.Bucket = s.bucket
	if err := send(&pb.BackupPart{Header: c.header}); err != nil {
		return err
	}

	for i, shard := range c.header.Shards {
		for from := []byte(nil); ; {
			begin := time.Now()
			rows, err := s.page(ctx, c, i, from)
			if err != nil {
				return err
			}
			if len(rows) == 0 {
				break
			}
			if err := format.EachRow(rows, func(key, _ []byte) error { from = key; return nil }); err != nil {
				return err
			}

			from = append(from[:len(from):len(from)], 0)
			if err := send(&pb.BackupPart{Shard: shard.Id, Rows: rows}); err != nil {
				return err
			}

			if err := s.sleep(ctx, time.Duration(len(rows))*time.Second/time.Duration(rate)-time.Since(begin)); err != nil {
				return err
			}
		}
		_, _ = c.callLeader(ctx, i, request{Step: stepDone}) // otherwise the pin lasts until the end
	}

	return nil
}

// page returns the next rows of the i-th shard, or none at its end. Only progress renews the pins, so that a client that stops
// reading cannot keep old data on the nodes' disks.
func (s *service) page(ctx context.Context, c *cut, i int, from []byte) ([]byte, error) {
	for attempt := 1; ; attempt++ {
		if time.Since(c.renewed) > pinTTL/6 {
			c.renewed = time.Now()
			c.broadcast(ctx, stepRenew)
		}

		rows, err := c.callLeader(ctx, i, request{Step: stepRead, From: from})
		if err == nil {
			return rows, nil
		}
		if attempt == attempts {
			return nil, serve.Errorf(serve.Unavailable, "the backup was interrupted; start it again: shard %d: %v", c.header.Shards[i].Id, err)
		}
		if err := s.sleep(ctx, retryPause); err != nil {
			return nil, err
		}
	}
}

func (s *service) sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return ctx.Err()
	case <-ctx.Done():
		return ctx.Err()
	case <-s.closing:
		return serve.Errorf(serve.Unavailable, "the node is shutting down: start the backup again")
	}
}
