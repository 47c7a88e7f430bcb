// Package blobs writes and reads the content of blobs, which is stored in the shards or in an S3 bucket. Package fsm/blobs stores
// their metadata records.
package blobs

import (
	"context"
	"crypto/rand"
	"encoding/binary"
	"encoding/hex"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// ErrDamaged means that stored bytes are missing or fail their checksum. Retrying does not help.
var ErrDamaged = errors.New("the stored bytes are missing or damaged; the node's log names the blob")

// Store reads and writes the blobs of one data type. It is safe for concurrent use.
type Store struct {
	node serve.Node
	log  *slog.Logger
	keys *fieldcrypt.Cipher

	typeID    uint8
	typeName  string
	buckets   *Buckets
	retention time.Duration

	collectors sync.Map // set of *collector, one for each shard that this node leads

	largeWrites sync.Map // by shard: a semaphore channel that is held while a large frame is in flight
	lastFailure sync.Map // by cause: the time of the last failed bucket request; cleared by the next success
	damage      damageTracker
	failures    *prometheus.CounterVec
	loggedAt    atomic.Int64 // when a failure was last logged, in seconds since 1970
}

// Open returns the blob store of a data type. The type's state machine must include the operations of package fsm/blobs.
func Open(env serve.Env, owner *fsm.Type) (_ *Store, err error) {
	flags := OptionsOf(env)
	s := &Store{
		node: env.Node, log: env.Log, keys: env.Cipher,
		typeID: owner.ID, typeName: owner.Name, buckets: NewBuckets(flags.Bucket, env.Dial), retention: flags.Keep,
	}
	env.OnClose(s.buckets.Close)
	env.Node.HandleGather(owner.Name+takeoverTopic, s.onTakeover)

	s.failures = env.NewCounterVec("holdfast_"+owner.Name+"_blob_failures_total",
		"Calls to the bucket that failed, and reads that found damaged bytes.",
		"cause", causePut, causeGet, causeDelete, causeDamaged)

	if s.HasBucket() {
		_, err = s.buckets.open(Dir{})
	}
	return s, err
}

// HealthIssues implements serve.Service.HealthIssues.
func (s *Store) HealthIssues() (issues []serve.HealthIssue) {
	const failureWindow = 5 * time.Minute
	s.lastFailure.Range(func(_, at any) bool {
		if time.Since(at.(time.Time)) < failureWindow {
			issues = []serve.HealthIssue{{Kind: "bucket_failing", Advice: "calls to the bucket fail on " + serve.NodePlaceholder + ": check --bucket, the AWS_ variables and --session-keys; the log has the error"}}
		}
		return true
	})

	if s.damage.any() {
		issues = append(issues, damageIssue(s.typeName))
	}
	if s.hasForeignTrash() {
		issues = append(issues, serve.HealthIssue{Kind: "bucket_not_owned", Advice: "deleted objects stay in the bucket, because another cluster owns them: " +
			"if this cluster has replaced that one, run holdfast backup take-over"})
	}
	return issues
}

// HasBucket reports whether new blobs go to a bucket.
func (s *Store) HasBucket() bool { return s.buckets.defaultBucket != "" }

// ObjectURL returns the location of a blob in the bucket, as s3://NAME/KEY. It returns "" if the blob is stored in the cluster, or
// if its object is encrypted and therefore unreadable by other tools.
func (s *Store) ObjectURL(ctx context.Context, id []byte) (string, error) {
	if !s.HasBucket() {
		return "", nil
	}

	found, err := s.find(ctx, &state.Read{Blob: id})
	if err != nil {
		return "", err
	}
	if !found.Record.InBucket || len(found.Record.SealedKey) > 0 {
		return "", nil
	}

	d, err := s.directoryOf(found.Record)
	if err != nil {
		return "", err
	}
	return d.url(d.key(id)), nil
}

func (s *Store) directoryOf(record *state.Record) (directory, error) {
	layout, err := LayoutOf(s.node, s.typeID, s.typeName)
	if err != nil {
		return directory{}, err
	}
	return s.buckets.open(layout.dir(record.Folder))
}

// NewID returns a random blob id that belongs to the given hash slot.
func NewID(slot uint16) []byte {
	id := make([]byte, machine.IDSize)
	_, _ = rand.Read(id) // never fails
	binary.BigEndian.PutUint16(id, slot)
	return id
}

func checksum(block []byte) uint32 { return crc32.Checksum(block, crc32.MakeTable(crc32.Castagnoli)) }

// Put stages a blob of between 1 and blobs.MaxSize bytes in the given hash slot, and returns its id. class is an S3 storage class, or ""
// for the default. The blob expires unless a command commits it with blobs.Keep. Put can be retried after an error.
func (s *Store) Put(ctx context.Context, slot uint16, data []byte, class string) (id []byte, _ error) {
	if !s.HasBucket() {
		return s.PutInCluster(ctx, slot, data)
	}

	record, err := recordOf(data)
	if err != nil {
		return nil, err
	}
	id = NewID(slot)
	return id, s.putObject(ctx, id, record, data, class)
}

func recordOf(data []byte) (*state.Record, error) {
	if len(data) > machine.MaxSize {
		return nil, fmt.Errorf("store a blob of %d bytes: the maximum is %d", len(data), machine.MaxSize)
	}

	record := &state.Record{Size: uint32(len(data))}
	for block := range slices.Chunk(data, machine.BlockSize) {
		record.Checksums = append(record.Checksums, checksum(block))
	}
	return record, nil
}

// PutInCluster stages a blob like Put, but always stores its content in the shard, even if there is a bucket.
func (s *Store) PutInCluster(ctx context.Context, slot uint16, data []byte) (id []byte, _ error) {
	record, err := recordOf(data)
	if err != nil {
		return nil, err
	}

	id = NewID(slot)
	for i, block := range slices.Collect(slices.Chunk(data, machine.BlockSize)) {
		if err := s.writeBlock(ctx, &state.Write{Blob: id, Record: record, Index: uint32(i), Data: block}); err != nil {
			return nil, err
		}
		record = nil // only the first write carries the record
	}
	return id, nil
}

func (s *Store) putObject(ctx context.Context, id []byte, record *state.Record, data []byte, class string) error {
	c, err := s.prepareObject(id, record)
	if err != nil {
		return err
	}
	d, err := s.directoryOf(record)
	if err != nil {
		return err
	}

	// Write the record first, so that a crash cannot leave an orphaned object.
	stageCtx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	call := calls.New(s.typeID, machine.OpWrite, &state.Write{Blob: id, Record: record})
	if _, err := calls.DoAtSlot[state.Nothing](stageCtx, s.node, machine.SlotOf(id), call); err != nil {
		return err
	}

	err = d.put(ctx, d.key(id), c.body(data), class)
	if codeOf(err) == "InvalidStorageClass" { // the bucket is healthy, and a retry cannot succeed
		return storageClassError(class)
	}
	return s.recordOutcome(ctx, causePut, id, err)
}

// prepareObject sets the record's folder and data key, and returns the cipher for its object.
func (s *Store) prepareObject(id []byte, record *state.Record) (objectCipher, error) {
	record.InBucket = true
	if !serve.AllHaveLevel(s.node, fsm.IsolationLevel) { // older nodes support neither folders nor encryption
		return objectCipher{}, nil
	}

	layout, err := LayoutOf(s.node, s.typeID, s.typeName)
	if err != nil {
		return objectCipher{}, err
	}
	record.Folder = layout.home()

	var c objectCipher
	if s.keys.Encrypts() {
		c, record.SealedKey, err = newObjectCipher(s.keys, id)
	}
	return c, err
}

// readObject returns whole blocks of a blob in the bucket, and verifies their checksums.
func (s *Store) readObject(ctx context.Context, id []byte, record *state.Record, start, size int64) ([]byte, error) {
	c, err := openObjectCipher(s.keys, id, record.SealedKey)
	if err != nil {
		return nil, err
	}
	layout, err := LayoutOf(s.node, s.typeID, s.typeName)
	if err != nil {
		return nil, err
	}

	var data []byte
	err = s.buckets.find(layout.dir(record.Folder), func(d directory) error {
		return retryRead(ctx, func(ctx context.Context) (err error) {
			if data, err = c.read(ctx, d, id, start, size); err != nil {
				return err
			}
			return verifyBlocks(data, record, start, size)
		})
	})
	return data, err
}

// blockTimeout limits the write of one block, including the time spent queued behind other blocks.
const blockTimeout = 2 * serve.RequestTimeout

// writeBlock writes a block, and retries after transient errors until blockTimeout.
func (s *Store) writeBlock(ctx context.Context, req *state.Write) error {
	ctx, cancel := context.WithTimeout(ctx, blockTimeout)
	defer cancel()

	slot := machine.SlotOf(req.Blob)
	call := calls.New(s.typeID, machine.OpWrite, req)
	for {
		shard, err := serve.ShardAt(s.node, slot)
		if err != nil {
			return err
		}

		err = s.propose(ctx, shard, call)
		switch kind := serve.KindOf(err); {
		case serve.CodeOf(err) == fsm.Moved:
			_ = s.node.CatchUp(ctx, shard) // if this fails, the next attempt is rejected again
		case serve.CodeOf(err) == fsm.Fenced, kind != serve.OutcomeUnknown && kind != serve.Overloaded && kind != serve.Expired:
			return err
		}

		if sleep.For(ctx, serve.RetryAfter) != nil {
			return serve.Errorf(serve.Unavailable, "cannot store the bytes: %v", err)
		}
	}
}

// largeWriteBytes is the size in bytes from which writes to a shard are serialized. Smaller writes are batched into log entries like
// other commands.
const largeWriteBytes = 16 << 10

// propose proposes a block write to a shard. Only one large write per shard is in flight at a time, to keep latency low for other
// commands. The frame has no client id: block writes need no deduplication, and under this node's client id they would delay the node's
// small frames.
func (s *Store) propose(ctx context.Context, shard uint32, call fsm.Call) error {
	if len(call.Body) >= largeWriteBytes {
		stored, _ := s.largeWrites.LoadOrStore(shard, make(chan struct{}, 1))
		sem := stored.(chan struct{})
		select {
		case sem <- struct{}{}:
			defer func() { <-sem }()
		case <-ctx.Done():
			return fsm.ErrOverloaded
		}
	}

	deadline := s.node.Now(shard) + fsm.Time(serve.RequestTimeout.Milliseconds())
	out, err := s.node.Propose(ctx, shard, &fsm.Frame{Deadline: deadline, Calls: []fsm.Call{call}})
	if err == nil {
		_, err = serve.SingleResult(out)
	}
	return err
}

// Read returns the bytes of a blob starting at offset. It reads at most the given number of blocks, counting the block that contains
// offset, and verifies their checksums.
func (s *Store) Read(ctx context.Context, id []byte, offset int64, blocks int) ([]byte, error) {
	req := &state.Read{Blob: id, First: uint32(offset / machine.BlockSize), Count: uint32(blocks)}
	start := int64(req.First) * machine.BlockSize
	found, err := s.find(ctx, req)
	if err != nil {
		return nil, err
	}

	size := min(int64(blocks)*machine.BlockSize, int64(found.Record.Size)-start)
	data := found.Data

	if found.Record.InBucket {
		data, err = s.readObject(ctx, id, found.Record, start, size)
	} else {
		err = verifyBlocks(data, found.Record, start, size)
	}
	s.damage.observe(id, start, size, err)

	// A successful read from the shard says nothing about the bucket's health.
	if found.Record.InBucket || err != nil {
		if err := s.recordOutcome(ctx, causeGet, id, err); err != nil {
			return nil, err
		}
	}
	return data[offset-start:], nil
}

// verifyBlocks returns errChecksum unless data is the size bytes of a blob from start, which is the beginning of a block.
func verifyBlocks(data []byte, record *state.Record, start, size int64) error {
	if int64(len(data)) != size {
		return errChecksum
	}

	checksums := record.Checksums[start/machine.BlockSize:]
	for block := range slices.Chunk(data, machine.BlockSize) {
		if checksum(block) != checksums[0] {
			return errChecksum
		}
		checksums = checksums[1:]
	}
	return nil
}

// find reads a blob's record and the requested blocks, from the local replica if possible. A blob is immutable once it is committed
// (phase KEPT), so even a stale replica has the right bytes if it shows that phase.
func (s *Store) find(ctx context.Context, req *state.Read) (*state.Blocks, error) {
	shard, err := serve.ShardAt(s.node, machine.SlotOf(req.Blob))
	if err != nil {
		return nil, err
	}

	call := calls.New(s.typeID, machine.OpRead, req)
	if replica, isLocal := s.node.Replica(shard); isLocal {
		if results, _, err := replica.ReadLocal([]fsm.Call{call}); err == nil {
			found, err := calls.Decode[state.Blocks](results[0].Body, results[0].Err())
			if err == nil && found.Record.Phase == state.Record_KEPT {
				return found, nil
			}
		}
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return calls.DoInShard[state.Blocks](ctx, s.node, shard, call)
}

// Values of the metric label "cause".
const causePut, causeGet, causeDelete, causeDamaged = "put", "get", "delete", "damaged"

// recordOutcome updates the health state, the metrics and the log with the outcome of a bucket request or a blob read. It returns an
// error that can be shown to clients, since tenants must not see the bucket's address or responses. It returns nil if err is nil.
func (s *Store) recordOutcome(ctx context.Context, cause string, id []byte, err error) error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return err
	case err == nil:
		s.lastFailure.Delete(cause)
		return nil
	case errors.Is(err, ErrDamaged):
		cause = causeDamaged
	default:
		s.lastFailure.Store(cause, time.Now())
	}

	s.failures.WithLabelValues(cause).Inc()
	const logIntervalSeconds = 10
	if now, last := time.Now().Unix(), s.loggedAt.Load(); now-last >= logIntervalSeconds && s.loggedAt.CompareAndSwap(last, now) {
		s.log.Error("cannot use the bytes of a blob", "cause", cause, "blob", hex.EncodeToString(id), "error", err)
	}
	if cause == causeDamaged || errors.Is(err, errNoBucket) || errors.Is(err, errNoKey) {
		return fmt.Errorf("read a blob: %w", err)
	}
	return serve.Errorf(serve.Unavailable, "the bucket has failed; the node's log has its response")
}
