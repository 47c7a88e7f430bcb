package keys

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// kind is the catalog setting kind under which keys are stored. It must not change.
const kind = "key"

const (
	// topicRevision asks the catalog leader for its revision of the keys.
	topicRevision = "keys/revision"
	// topicSync asks all nodes to sync their catalog to disk.
	topicSync = "keys/sync"
	// topicLastUsed asks all nodes when keys were last used.
	topicLastUsed = "keys/uses"
)

const (
	// revisionCheckInterval is how often a node that is authenticating clients compares its revision with the catalog leader's.
	revisionCheckInterval = time.Second
	revisionCheckTimeout  = time.Second
	// minRevisionCheckInterval is the minimum time between revision checks. It is needed because any unknown credential triggers one.
	minRevisionCheckInterval = 20 * time.Millisecond
)

// store is the node's copy of the keys in the catalog.
type store struct {
	table         *serve.Table
	node          serve.Node
	revisionCheck *refresher    // asks the catalog leader for its revision and updates latest
	diskSync      *refresher    // syncs the catalog, so that a crash does not bring a revoked key back
	writeSem      chan struct{} // serializes calls of the change method on this node
	loadMu        sync.Mutex    // serializes load

	current  atomic.Pointer[keySnapshot]
	latest   atomic.Uint64 // the newest revision that is known to exist
	complete atomic.Bool   // set once the copy includes everything written before the node joined
}

// keySnapshot is an immutable snapshot of all keys at one revision.
type keySnapshot struct {
	revision uint64
	list     []*record // ordered by id
	records  map[string]*record
	secrets  map[selector]*secret
	// accessKeys is keyed by access key id.
	accessKeys map[string]*accessKey
	replaced   chan struct{} // closed when a newer snapshot becomes current
}

// record is the decoded catalog entry of an API key, or of a certificate's common name.
type record struct {
	*pb.StoredKey
	id       string
	revision uint64
	grants   []access.Grant
	founder  *access.Principal // nil unless Key.Founder is set
	lastUsed *atomic.Int64     // the last use on this node in Unix seconds, shared by the versions of the record
	quota    *access.Quota     // shared like used, so that a new quota applies to open streams
}

// idOf returns a record's id, which is both its setting name and its principal name.
func idOf(name string, certificate bool) string {
	if certificate {
		return "cert:" + name
	}
	return "key:" + name
}

// secret is one of the secrets of an API key.
type secret struct {
	record    *record
	hash      digest
	expiresAt *timestamppb.Timestamp
	principal *access.Principal
}

func (v *keySnapshot) find(hash digest) *secret {
	if s := v.secrets[hash.selector()]; s != nil && s.hash.equal(hash) {
		return s
	}
	return nil
}

func openStore(env serve.Env) (*store, error) {
	s := &store{table: env.Table, node: env.Node, writeSem: make(chan struct{}, 1)}
	s.current.Store(&keySnapshot{replaced: make(chan struct{})})
	s.revisionCheck = newRefresher(minRevisionCheckInterval, s.fetchLeaderRevision)
	s.diskSync = newRefresher(0, func(context.Context) error { return s.node.SyncCatalog() })

	env.OnClose(s.node.WatchCatalog(func() {
		if err := s.load(); err != nil {
			env.Log.Error("cannot read the keys; clients with API keys or certificates cannot use this node", "error", err)
		}
	}))

	if err := s.load(); err != nil {
		return nil, err
	}

	s.node.HandleLeader(topicRevision, func(context.Context, uint32, []byte) ([]byte, error) {
		return binary.AppendUvarint(nil, s.current.Load().revision), nil
	})

	s.node.HandleGather(topicSync, func([]byte) ([]byte, error) {
		if !s.diskSync.request().wait(context.Background()) {
			return nil, errors.New("the keys are not on disk")
		}
		return nil, nil
	})

	s.node.HandleGather(topicLastUsed, s.handleLastUsed)
	return s, nil
}

// load rebuilds the key snapshot if the keys in the node's catalog have changed.
func (s *store) load() error {
	s.loadMu.Lock()
	defer s.loadMu.Unlock()

	view := s.node.CatalogView()
	defer view.Close()

	old := s.current.Load()
	revision, err := catalog.SettingsRevision(catalog.View(view), kind)
	if err != nil || revision == old.revision {
		return err
	}

	s.observeRevision(revision)
	settings, err := catalog.Settings(catalog.View(view), kind)
	if err != nil {
		return err
	}

	v := &keySnapshot{revision: revision, records: make(map[string]*record), secrets: make(map[selector]*secret), replaced: make(chan struct{})}
	v.accessKeys = make(map[string]*accessKey)

	for i := range settings {
		r, err := decode(&settings[i], old.records[settings[i].Name])
		if err != nil {
			return fmt.Errorf("decode a key: %w", err)
		}

		v.list = append(v.list, r)
		v.records[r.id] = r

		for _, stored := range r.Secrets {
			var hash digest
			copy(hash[:], stored.Sha256)
			if other := v.find(hash); other != nil && other.record.Key.Name == adminKeyName(hash) {
				continue // a restored key must not hide the admin key with the same secret
			}

			v.secrets[hash.selector()] = &secret{r, hash, stored.EndsAt, &access.Principal{
				Name: r.id, Person: r.Key.Owner, Grants: r.grants, Quota: r.quota, Founder: r.Key.Founder, FounderGrants: r.founder,
				Valid: func() bool { return s.use(s.current.Load().secrets[hash.selector()]) },
			}}

			if stored.AccessKeyId != "" {
				s.addAccessKey(v, v.secrets[hash.selector()], stored)
			}
		}
	}

	s.current.Store(v)
	close(old.replaced)
	s.diskSync.request()
	return nil
}

// decode converts a setting to a record. old is the previous record with the same name, or nil.
func decode(setting *catalog.Setting, old *record) (r *record, err error) {
	if old != nil && old.revision == setting.Revision {
		return old, nil
	}

	r = &record{StoredKey: new(pb.StoredKey), id: setting.Name, revision: setting.Revision, lastUsed: new(atomic.Int64), quota: new(access.Quota)}
	if err := proto.Unmarshal(setting.Value, r.StoredKey); err != nil {
		return nil, err
	}

	// If shard time was rewound after the setting was written, shift its deadlines accordingly.
	created := fsm.Time(r.Key.CreatedAt.AsTime().UnixMilli())
	r.Key.ExpiresAt = message.RewindTimestamp(func(t fsm.Time) fsm.Time { return setting.Rewound.Due(t, created) }, r.Key.ExpiresAt)
	r.Key.OverlapEndsAt = message.RewindTimestamp(setting.Rewound.Deadline, r.Key.OverlapEndsAt)

	for _, s := range r.Secrets {
		s.EndsAt = message.RewindTimestamp(setting.Rewound.Deadline, s.EndsAt)
	}

	if old != nil && proto.Equal(old.Key.CreatedAt, r.Key.CreatedAt) {
		r.lastUsed = old.lastUsed
		r.quota = old.quota
	}

	r.quota.Set(r.Key.RequestsPerSecond, r.Key.RequestsInProgress)
	if r.Key.Founder != "" {
		r.founder = &access.Principal{Name: r.Key.Founder}
		if r.founder.Grants, err = parseGrants(r.FounderGrants); err != nil {
			return nil, err
		}
	}

	r.grants, err = parseGrants(r.Key.Grants)
	return r, err
}

func (s *store) now() time.Time { return time.UnixMilli(int64(s.node.Now(serve.CatalogGroup))) }

// isPast reports whether a time is set and has been reached.
func (s *store) isPast(t *timestamppb.Timestamp) bool { return t != nil && !s.now().Before(t.AsTime()) }

func (s *store) valid(x *secret) bool {
	return x != nil && !s.isPast(x.expiresAt) && !s.isPast(x.record.Key.ExpiresAt)
}

// use reports whether a secret exists and is valid, and if so updates its key's last-used time.
func (s *store) use(x *secret) bool {
	if !s.valid(x) {
		return false
	}
	x.record.touch()
	return true
}

// observeRevision raises latest, the high-water mark of known revisions.
func (s *store) observeRevision(revision uint64) {
	for {
		if old := s.latest.Load(); revision <= old || s.latest.CompareAndSwap(old, revision) {
			return
		}
	}
}

func (s *store) fetchLeaderRevision(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, revisionCheckTimeout)
	defer cancel()

	resp, err := s.node.CallLeader(ctx, serve.CatalogGroup, topicRevision, nil, false)
	if err != nil {
		return err
	}

	revision, _ := binary.Uvarint(resp)
	s.observeRevision(revision)
	return nil
}

var errStaleKeys = serve.Errorf(serve.Unavailable, "this node has no current copy of the keys yet: try again")

// freshSnapshot returns the local copy of the keys, or errStaleKeys if the copy is known to be stale and does not catch up in time. After
// a restart, it first waits for one attempt to get the leader's revision. If that attempt fails, it falls back to the local copy.
func (s *store) freshSnapshot(ctx context.Context) (*keySnapshot, error) {
	if !s.complete.Load() {
		if complete, _ := s.node.CatalogStatus(); !complete || s.load() != nil {
			return nil, errStaleKeys
		}
		s.complete.Store(true)
	}

	s.revisionCheck.requestIfOlderThan(revisionCheckInterval)
	if !await(ctx, s.revisionCheck.first.done) {
		return nil, errStaleKeys
	}
	return s.waitForRevision(ctx, s.latest.Load())
}

// waitForRevision waits until the local copy has reached the given revision.
func (s *store) waitForRevision(ctx context.Context, revision uint64) (*keySnapshot, error) {
	for {
		v := s.current.Load()
		if v.revision >= revision {
			return v, nil
		}
		if !await(ctx, v.replaced) {
			return nil, errStaleKeys
		}
	}
}

// edit replaces a record, or deletes it if value is nil. The zero edit does nothing.
type edit struct {
	id    string
	value *pb.StoredKey
}

// change commits the edit that plan returns, with optimistic concurrency control: if any key has changed since the snapshot that
// plan saw, it calls plan again. Invariants that span several keys therefore hold under concurrent changes on different nodes.
// If an earlier attempt of the request has committed its edit, plan is not called.
func (s *store) change(ctx context.Context, plan func(*keySnapshot) (edit, error)) error {
	if s.node.Topology() == nil {
		return serve.ErrNoTopology
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	select {
	case s.writeSem <- struct{}{}:
		defer func() { <-s.writeSem }()
	case <-ctx.Done():
		return ctx.Err()
	}

	for {
		step, err := serve.BeginChange(ctx, s.node, kind)
		if err != nil {
			return err
		}
		if step.Executed {
			if _, err := step.Commit(ctx, fsm.Call{}); serve.CodeOf(err) != fsm.Conflict {
				return err
			}
			continue
		}

		v, err := s.freshSnapshot(ctx)
		if err != nil {
			return err
		}

		if p := access.From(ctx); p != nil && p.Valid != nil && !p.Valid() {
			return rejectCredential("it expired or was revoked during the request")
		}

		e, err := plan(v)
		if err != nil || e.id == "" {
			return err
		}

		if err := s.commitAudited(ctx, step, e, v); serve.CodeOf(err) != fsm.Conflict {
			return err
		}

		s.observeRevision(v.revision + 1)
		if err := sleep.For(ctx, rand.N(10*time.Millisecond)); err != nil {
			return err
		}
	}
}

// commitAudited commits an edit. If the node is installing a key on its own, without a client request, it also writes an audit
// record.
func (s *store) commitAudited(ctx context.Context, step *serve.CatalogChange, e edit, v *keySnapshot) error {
	if access.From(ctx) != nil || v.records[e.id] != nil || len(e.value.GetSecrets()) == 0 {
		return s.commit(ctx, step, e, v.revision)
	}
	req := &pb.CreateKeyRequest{Name: e.value.Key.Name, Grants: e.value.Key.Grants, Owner: e.value.Key.Owner}
	return s.table.ObserveInternal(ctx, access.Keys, "InstallKey", req, func() error { return s.commit(ctx, step, e, v.revision) })
}

// commit writes an edit to the catalog. It fails with fsm.Conflict unless the keys are still at revision base.
func (s *store) commit(ctx context.Context, step *serve.CatalogChange, e edit, base uint64) error {
	value, err := proto.Marshal(e.value)
	if err != nil {
		return err
	}

	call := catalog.Call(catalog.OpEditSetting, catalog.SettingEdit{Kind: kind, Name: e.id, Value: value, Delete: e.value == nil, ExpectedKind: &base})
	if _, err := step.Commit(ctx, call); err != nil {
		return err
	}

	s.observeRevision(base + 1)
	s.node.Broadcast(ctx, topicSync, nil) // nodes that miss the broadcast sync to disk when they load the change
	return nil
}
