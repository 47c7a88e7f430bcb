// Package backup backs up a running cluster, either by streaming to a client or on a schedule to a local directory.
//
// The node that runs a backup coordinates it. It takes a cut (a causally consistent snapshot of all Raft groups; see cut.go), for which
// each group's leader pins a read-only view of its store (pins.go). The coordinator then reads the views page by page at a limited
// rate, while the cluster continues to accept writes.
package backup

import (
	"cmp"
	"context"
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

// Rates in bytes per second. Pins are renewed between reads, and even at MinRate that happens long before they expire.
const (
	DefaultRate = 64 << 20
	MinRate     = 64 << 10
)

// Node is what backups need from a node.
type Node interface {
	serve.Node
	ID() string
	EncryptionKey() (id uint32, ok bool)
	// CallNode is like Gather, but calls a single member.
	CallNode(ctx context.Context, nodeID, topic string, request []byte) ([]byte, error)
	// Pause briefly blocks new commands. This node must be the group's leader.
	Pause(group uint32) (Pause, error)
}

// Pause is a short period during which a leader holds back new commands. Pin returns a view of the group's state, and End lets
// commands proceed. Package node/shard implements it.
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
	shards, inCatalog := serve.StateMachines(types)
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
	node      Node // nil in clusters without Raft, which tests use
	version   string
	bucket    string
	typeNames []string // data type names, indexed by type ID
	closing   <-chan struct{}
	running   chan struct{} // semaphore that limits streamed backups to maxBackups
}

func open(env serve.Env, o Options, names []string) *serve.Service {
	bucket := blobs.OptionsOf(env)
	s := &service{version: o.Version, bucket: bucket.Bucket, typeNames: names, closing: env.Closing, running: make(chan struct{}, maxBackups)}
	svc := &serve.Service{Ops: []serve.Op{serve.Stream("Backup", serve.Admin, serve.ConfigChange, s.serve)}}
	if s.node, _ = env.Node.(Node); s.node == nil {
		return svc
	}

	ctx, stop := context.WithCancel(context.Background())
	pins := newPins(ctx, s.node)
	env.OnClose(pins.wait)

	if o.Schedule.Dir != "" {
		j := newJob(o.Schedule, env.Log, s.node.Topology, s.copy)
		j.checkRetention(bucket)
		env.Register(j.success, j.failure, j.duration)
		svc.HealthIssues = j.healthIssues
		env.Go(j.run)
	}

	env.OnClose(stop) // runs first, because the job may be waiting for a pin
	return svc
}

func (s *service) serve(st grpc.BidiStreamingServer[pb.BackupRequest, pb.BackupPart]) error {
	req, err := st.Recv()
	if err != nil {
		return err
	}

	// Only streamed backups take a concurrency slot. A stalled client therefore blocks scheduled backups only until its pins expire.
	select {
	case s.running <- struct{}{}:
		defer func() { <-s.running }()
	default:
		return errTooManyBackups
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
	c.header.TypeNames = s.typeNames
	c.header.Bucket = s.bucket
	if err := send(&pb.BackupPart{Header: c.header}); err != nil {
		return err
	}

	for i, shard := range c.header.Shards {
		for from := []byte(nil); ; {
			begin := time.Now()
			rows, err := s.readPage(ctx, c, i, from)
			if err != nil {
				return err
			}
			if len(rows) == 0 {
				break
			}
			if err := format.EachRow(rows, func(key, _ []byte) error { from = key; return nil }); err != nil {
				return err
			}

			// Appending a zero byte gives the smallest key after the last one read.
			from = append(from[:len(from):len(from)], 0)
			if err := send(&pb.BackupPart{Shard: shard.Id, Rows: rows}); err != nil {
				return err
			}

			// Throttle to the requested rate.
			if err := s.sleep(ctx, time.Duration(len(rows))*time.Second/time.Duration(rate)-time.Since(begin)); err != nil {
				return err
			}
		}
		_, _ = c.callLeader(ctx, i, request{Step: stepDone}) // best effort: c.release also frees the pin
	}

	return nil
}

// readPage returns the next rows of the i-th shard, or no rows once all have been read. The pins are renewed only here, so that a client
// that stops reading cannot keep old data on the nodes' disks.
func (s *service) readPage(ctx context.Context, c *cut, i int, from []byte) ([]byte, error) {
	for attempt := 1; ; attempt++ {
		if time.Since(c.renewedAt) > pinTTL/6 {
			c.renewedAt = time.Now()
			c.broadcast(ctx, stepRenew)
		}

		rows, err := c.callLeader(ctx, i, request{Step: stepRead, From: from})
		if err == nil {
			return rows, nil
		}
		if attempt == maxAttempts {
			return nil, serve.Errorf(serve.Unavailable, "the backup was interrupted; start it again: shard %d: %v", c.header.Shards[i].Id, err)
		}
		if err := s.sleep(ctx, retryInterval); err != nil {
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
