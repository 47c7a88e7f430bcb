package load

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	keyspb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt/keyring"
	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/kv"
)

type cluster struct {
	*servetest.Cluster
	t *testing.T
	// bucket is the value of --bucket.
	bucket string
	// stop stops the cluster before the test ends.
	stop func()
}

// catalogLeader wraps a node so that it appears to lead the catalog, because only that leader calls flag webhooks.
type catalogLeader struct{ serve.Node }

func (n catalogLeader) Replica(group uint32) (serve.Replica, bool) {
	return n.Node.Replica(max(group, 1))
}

func start(t *testing.T, keys fieldcrypt.AEAD) cluster { return startWith(t, keys, "", nil) }

// startWith starts a cluster with the given bucket, which may be empty, and a dialer for external services.
func startWith(t *testing.T, keys fieldcrypt.AEAD, bucket string, dial blobs.Dial) cluster {
	types := slices.Clone(all.Types)
	for i, typ := range all.Types {
		if typ.Open == nil {
			continue
		}

		types[i].Open = func(env serve.Env) (*serve.Service, error) {
			if typ.Area == access.Flags {
				env.Node = catalogLeader{env.Node}
			}
			env.Dial = dial
			env.Options = []serve.Options{&blobs.Flags{Bucket: bucket}}
			return typ.Open(env)
		}
	}

	c := servetest.New(t, keys, types...)
	stop := sync.OnceFunc(c.Close)
	t.Cleanup(stop)
	return cluster{c, t, bucket, stop}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func wantError(t *testing.T, err error, want string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), want) {
		t.Fatalf("got error %v, want %q", err, want)
	}
}

// rest sends "METHOD PATH BODY", and checks that the status and body of the response contain want.
func (c cluster) rest(request, want string) string {
	c.t.Helper()
	synctest.Wait()
	parts := append(strings.SplitN(request, " ", 3), "")
	code, resp := c.REST(parts[0], "/api/v1/"+parts[1], parts[2])
	body, _ := json.Marshal(resp)

	got := fmt.Sprintf("status %d %s", code, body)
	if !strings.Contains(got, want) {
		c.t.Fatalf("%s: got %s, want %s", request, got, want)
	}
	return got
}

const (
	ok         = "status 20" // matches any status from 200 to 209
	newSession = `POST sessions {"user_id":"ann"}`
	newFlag    = `PUT flags/shop/sale {"definition":{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on"}}`
)

func newPolicy(name string) string {
	return `POST policies {"name":"` + name + `","rate_limit":5,"time_window":3600}`
}

// fill stores sample data of several types, and returns c.
func (c cluster) fill() cluster {
	for _, request := range []string{
		newSession, newFlag, newPolicy("api"), `PUT policies/api/clients {"client_ids":["ann"]}`,
		`POST links {"long_url":"https://example.org/a"}`, `POST keys {"name":"shop","grants":["read"]}`,
	} {
		c.rest(request, ok)
	}

	admin := access.Unrestricted("key:ann")
	admin.Person = "ann"
	if code, resp := c.As(admin).REST("POST", "/api/v1/protections", `{"kind":"flag","pattern":"bank/*"}`); code >= 300 {
		c.t.Fatal(resp)
	}
	return c
}

// backup writes a backup of the cluster. If edit is not nil, it returns the value to write for each row.
func (c cluster) backup(edit func(key, value []byte) []byte) *backup.Backup {
	t, dir := c.t, c.t.TempDir()
	synctest.Wait()

	m, views := backup.Manifest{Created: time.Now(), ClusterID: "old", Level: fsm.Level, Bucket: c.bucket, Shards: []backup.Shard{{}}}, []kv.View{c.CatalogView()}
	for _, s := range c.InitialTopology.Shards {
		shard := c.Shards[s.ID]
		must(t, shard.Machine.Flush())
		applied := shard.Machine.Applied()
		m.Shards = append(m.Shards, backup.Shard{ID: s.ID, First: s.First, Last: s.Last, Index: applied.Index, Time: int64(applied.Time)})
		views = append(views, shard.Store.View())
	}

	w, err := backup.Create(t.Context(), dir, m, nil)
	must(t, err)
	defer w.Close()

	for i, view := range views {
		it, err := view.Iter(nil, nil)
		must(t, err)

		for it.Next() {
			value := it.Value()
			if edit != nil {
				value = edit(it.Key(), value)
			}
			must(t, w.Add(m.Shards[i].ID, it.Key(), value))
		}
	}

	_, err = w.Commit(nil)
	must(t, err)
	b, err := backup.Open(t.Context(), dir, "", nil)
	must(t, err)
	t.Cleanup(func() { _ = b.Close() })
	return b
}

func (c cluster) restore(b *backup.Backup, types ...string) error {
	_, err := Run(c.t.Context(), c.Conn, b, Options{Types: types})
	return err
}

func (c cluster) wantSameData(old cluster) {
	c.t.Helper()
	for _, path := range []string{"policies", "policies/api/clients", "flags/shop/sale", "links", "keys", "protections", "audit?area=limits&outcome=OK"} {
		c.rest("GET "+path, old.rest("GET "+path, ok))
	}
}

// beginCall is the position of BeginRestore among the calls of a restore, counting from 1. The first call only reads the status.
const beginCall = 2

// faultyConn is a connection that executes every call, but returns err instead of the response to call number failAt, counting from 1.
type faultyConn struct {
	grpc.ClientConnInterface
	failAt int32
	err    error
	calls  atomic.Int32
}

func (f *faultyConn) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	if err := f.ClientConnInterface.Invoke(ctx, method, req, resp); f.calls.Add(1) != f.failAt {
		return err
	}
	return f.err
}

func TestRestoreSurvivesFaultAtEveryStep(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := start(t, nil).fill()
		b := old.backup(nil)
		counter := &faultyConn{ClientConnInterface: start(t, nil).Conn}
		_, err := Run(t.Context(), counter, b, Options{})
		must(t, err)

		for step := int32(beginCall); step <= counter.calls.Load(); step++ {
			c := start(t, nil)
			if step < counter.calls.Load() {
				_, err = Run(t.Context(), &faultyConn{ClientConnInterface: c.Conn, failAt: step, err: errors.New("killed")}, b, Options{})
				wantError(t, err, "killed")
				for _, request := range []string{newSession, newFlag, newPolicy("early"), "GET links", "GET flags/shop/sale"} {
					c.rest(request, "status 503")
				}
				wantError(t, c.restore(b, "links"), "is unfinished")
			}

			_, err = Run(t.Context(), &faultyConn{ClientConnInterface: c.Conn, failAt: step, err: status.Error(codes.Unavailable, "lost")}, b, Options{})
			must(t, err)
			c.wantSameData(old)
			c.rest(newPolicy("next"), `"p2"`)
		}
	})
}

func TestRestoreRollsForwardAfterCatalogCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := start(t, nil).fill()
		c := start(t, nil)
		src, api := &source{Backup: old.backup(nil)}, pb.NewRestoreClient(c.Conn)
		must(t, src.scan(t.Context()))

		attempt, err := api.BeginRestore(t.Context(), &src.begin)
		must(t, err)
		must(t, clearAll(t.Context(), api, attempt))
		must(t, sendAll(t.Context(), api, attempt, src))
		wantError(t, start(t, nil).restore(c.backup(nil)), "made during a restore")
		_, err = c.Catalog(t.Context(), fsm.Call{Op: fsm.OpCommitRestore, Body: fsm.Restore{Attempt: attempt.Attempt, Phase: fsm.Committed}.Append(nil)})
		must(t, err)
		must(t, c.restore(src.Backup))
		c.wantSameData(old)
	})
}

func TestInterruptedRestoreErrorIncludesAdvice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := start(t, nil).fill()
		c := start(t, nil)
		b := old.backup(nil)
		_, err := Run(t.Context(), &faultyConn{ClientConnInterface: c.Conn, failAt: beginCall, err: status.Error(codes.Canceled, "interrupted")}, b, Options{})
		wantError(t, err, "the restore is unfinished")

		overtaken := false
		_, err = Run(t.Context(), c.Conn, b, Options{Progress: func(step string, _, _ int64) {
			if step == "restore" && !overtaken {
				overtaken = true
				must(t, c.restore(b))
			}
		}})

		wantError(t, err, "has taken over: see holdfast backup status")
		c.wantSameData(old)
	})
}

func TestPerTypeRestoreKeepsExistingData(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, nil).fill().backup(nil)
		c := start(t, nil)
		c.rest(newPolicy("own"), ok)
		c.rest(`POST keys {"name":"shop","grants":["admin"]}`, ok)

		policies := c.rest("GET policies", ok)
		keys := c.rest("GET keys", ok)
		wantError(t, c.restore(b), "already has data of limits:")
		must(t, c.restore(b, "links", "keys", "audit"))
		c.rest("GET flags/shop/sale", "status 404")
		must(t, c.restore(b, "flags"))
		wantError(t, c.restore(b, "links", "flags"), "already has data of links, flags:")

		_, err := Abort(t.Context(), c.Conn)
		wantError(t, err, "nothing to undo")
		c.rest("GET flags/shop/sale", ok)
		c.rest("GET links", "example.org/a")
		c.rest("GET policies", policies)

		c.rest("GET keys", keys)
		if log := c.rest("GET audit?operation=CreatePolicy", ok); strings.Count(log, `"CreatePolicy"`) != 2 {
			t.Errorf("got %s, want the records of both clusters", log)
		}
	})
}

func TestMalformedRowFailsVerifyAndRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := start(t, nil).fill()
		c := start(t, nil)
		for _, prefix := range []string{"\x02p", "\x03", "\x06", "\x07", "\x08r", "\x09"} {
			malformed := old.backup(func(key, value []byte) []byte {
				if strings.HasPrefix(string(key), prefix) {
					return []byte{0xff}
				}
				return value
			})
			_, err := Verify(t.Context(), malformed, VerifyOptions{})
			wantError(t, err, "malformed row")
			_, err = Run(t.Context(), c.Conn, malformed, Options{AcceptDamaged: true})
			wantError(t, err, "malformed row")
			c.rest("GET restore", `"unfinished":false`)

			// The nodes reject the row too, and the restore can then be undone.
			src, api := &source{Backup: malformed}, pb.NewRestoreClient(c.Conn)
			must(t, src.scan(t.Context()))
			attempt, err := api.BeginRestore(t.Context(), &src.begin)
			must(t, err)
			_, err = complete(t.Context(), api, attempt, src)
			wantError(t, err, "malformed row")
			_, err = Abort(t.Context(), c.Conn)
			must(t, err)
			c.rest("GET policies", `"policies":[]`)
		}

		must(t, c.restore(old.backup(nil)))
		c.wantSameData(old)
	})
}

func TestAbortUnfencesShardThatLostRestoreCommit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, nil)
		c.rest(newPolicy("kept"), ok)
		types, err := all.Types.BackupParts().IDs([]string{"limits", "links"})
		must(t, err)

		begin := fsm.Call{Op: fsm.OpBeginRestore, Body: fsm.Restore{Attempt: 1, Types: types}.Append(nil)}
		_, err = c.Do(t.Context(), c.InitialTopology.Shards[0].ID, []fsm.Call{begin})
		must(t, err)
		c.rest("GET links", "status 503")
		_, err = Abort(t.Context(), c.Conn)
		must(t, err)
		c.rest("GET links", ok)
		c.rest("GET policies", "kept")
	})
}

func TestRowMayBeLargerThanFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, nil)
		var key, large []byte
		must(t, c.restore(start(t, nil).fill().backup(func(k, value []byte) []byte {
			if !strings.HasPrefix(string(k), "\x07v") {
				return value
			}

			var v flagspb.Version
			must(t, v.UnmarshalVT(value))
			v.Definition += strings.Repeat(" ", 3*fsm.MaxFrameBytes)
			key = []byte(string(k))
			large, _ = v.MarshalVT()
			return large
		})))

		if got, err := c.CatalogView().Get(key); err != nil || string(got) != string(large) {
			t.Errorf("got %d bytes and error %v, want the %d bytes of the backup", len(got), err, len(large))
		}
	})
}

func TestLargestTaskIsRestored(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		payload := `"` + strings.Repeat("x", sizes.MaxPayload-2) + `"`
		old := start(t, nil)
		old.rest(`POST queues/q/tasks {"payload":`+payload+`}`, ok)

		c := start(t, nil)
		must(t, c.restore(old.backup(nil)))
		c.rest("GET queues/q/tasks", payload)
	})
}

func TestSessionsStayConsistentAcrossRepeatedRestores(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := start(t, nil)
		for _, logins := range []int{9, 1, 1} {
			for range logins {
				c.rest(newSession, ok)
			}

			b := c.backup(nil)
			for _, typ := range all.Types {
				if typ.State.Check != nil {
					must(t, typ.State.Check(c.ShardForKey("ann").Store.View(), servetest.Now()))
				}
			}

			c = start(t, nil)
			must(t, c.restore(b))
		}
	})
}

func TestIncompatibleBackupIsRejectedWithoutChanges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring, err := keyring.New()
		must(t, err)
		b := start(t, ring).fill().backup(nil)
		c := start(t, nil)
		must(t, start(t, ring).restore(b))
		wantError(t, c.restore(b), "a key that this cluster lacks")
		b.Shards[1].Time = time.Now().Add(time.Hour).UnixMilli()
		wantError(t, c.restore(b, "links"), "ahead of this cluster's time")
		b.Level++
		wantError(t, c.restore(b), "feature level")
		_, err = pb.NewRestoreClient(c.Conn).BeginRestore(t.Context(), &pb.BeginRestoreRequest{Level: fsm.Level + 1})
		wantError(t, err, "upgrade all nodes")
		c.rest("GET restore", `"unfinished":false`)
	})
}

// The target cannot decrypt the secrets, so each delivery attempt records an error before it would use the network.
func TestDeliveriesWaitForResume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ring, err := keyring.New()
		must(t, err)
		old := start(t, ring)
		c := start(t, nil)
		old.rest(`PUT flag-webhooks/shop/chat {"url":"https://example.org/hook"}`, ok)
		old.rest(`PUT logout-receivers/app {"url":"https://example.org/hook"}`, ok)
		_, err = Run(t.Context(), c.Conn, old.backup(nil), Options{AcceptMissing: true})
		must(t, err)
		c.rest(newFlag, ok)

		_, session := c.REST("POST", "/api/v1/sessions", `{"user_id":"ann"}`)
		c.rest(fmt.Sprintf(`POST sessions/logout {"token":%q}`, session["token"]), ok)

		for _, want := range []string{`error":""`, "read the secret"} {
			time.Sleep(10 * time.Second)
			c.rest("GET flag-webhooks/shop", want)
			c.rest("GET logout-receivers", want)
			must(t, ResumeDeliveries(t.Context(), c.Conn, nil))
		}
	})
}

func TestArbitraryRowKeysInBackupDoNotHaltReplica(t *testing.T) {
	inShards, inCatalog := serve.StateMachines(all.Types)
	for _, typ := range slices.Concat(inShards, inCatalog) {
		registry, err := fsm.New(typ)
		must(t, err)

		step := fsm.Restore{Attempt: 1, Types: []uint8{typ.ID}}.Append(nil)
		for _, index := range []string{"", "\x00x\x00\x00\x00\x00\x00\x01"} {
			for table := 'A'; table <= 'z'; table++ {
				for _, size := range []int{0, 1, 2, 8, 15, 24, 32} {
					key := fmt.Appendf(nil, "%s%c%c%s", index, typ.ID, table, strings.Repeat("k", size))
					l := fsm.Load{Attempt: 1, Number: 1, From: fsm.Origin{OwnsFirstSlot: true}, Rows: fsm.AppendRow(nil, key, nil)}
					restore := fsm.Entry{Time: 1, Level: fsm.Level, Frames: []fsm.Frame{{Calls: []fsm.Call{
						{Op: fsm.OpBeginRestore, Body: step}, {Op: fsm.OpClear, Body: step}, l.Call(), {Op: fsm.OpCommitRestore, Body: step},
					}}}}
					sweep := fsm.Entry{Kind: fsm.Sweep, Time: 2, Level: fsm.Level}
					m, err := fsm.Open(registry, fsmtest.NewMemoryStore())
					must(t, err)

					if _, err := m.Apply([]fsm.LogEntry{{Index: 1, Data: restore.Append(nil)}, {Index: 2, Data: sweep.Append(nil)}}); err != nil {
						t.Fatalf("key %q: %v", key, err)
					}
				}
			}
		}
	}
}

// logIn creates a console login, and returns c.
func (c cluster) logIn() cluster {
	key, err := keyspb.NewKeysClient(c.Conn).CreateKey(c.t.Context(), &keyspb.CreateKeyRequest{Name: "ann", Grants: []string{"read"}})
	must(c.t, err)
	logins, err := keys.LoginsOf(c.Conn.Table)
	must(c.t, err)
	_, err = logins.WithKey(c.t.Context(), key.Secret, keys.Browser{})
	must(c.t, err)
	return c
}

func TestConsoleLoginsDoNotBlockRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := start(t, nil).fill().logIn()
		c := start(t, nil).logIn()
		must(t, c.restore(old.backup(nil)))
		c.rest("GET users/ann/sessions", `"user_id":"ann"`)
	})
}

func TestRejectedRestoreKeepsLogins(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, nil).fill().backup(nil)
		conflictingWrites := map[string]string{newFlag: "flags"}

		users := map[uint32]string{}
		for i, c := 0, start(t, nil); len(users) < len(c.InitialTopology.Shards); i++ {
			shard, _ := c.ShardOf(fmt.Sprint(i))
			users[shard] = fmt.Sprint(i)
		}

		for _, user := range users { // one of these users is in the shard that stores the console logins
			conflictingWrites[`POST sessions {"user_id":"`+user+`"}`] = "sessions"
		}

		for request, name := range conflictingWrites {
			c := start(t, nil).logIn()
			c.rest(request, ok)
			wantError(t, c.restore(b), "has data of "+name+":")
			list, err := keyspb.NewKeysClient(c.Conn).ListLogins(t.Context(), &keyspb.ListLoginsRequest{})
			if len(list.GetLogins()) != 1 {
				t.Errorf("after %s: got %v, %v, want one login", request, list, err)
			}
		}
	})
}

func TestRateLimitsDoNotFailOpenDuringRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := start(t, nil).fill().backup(nil)
		c := start(t, nil)
		_, err := Run(t.Context(), &faultyConn{ClientConnInterface: c.Conn, failAt: beginCall, err: status.Error(codes.Canceled, "interrupted")}, b, Options{})
		wantError(t, err, "the restore is unfinished")
		_, err = limitspb.NewLimitsClient(c.Conn).Check(t.Context(), &limitspb.CheckRequest{ClientId: "ann"})
		if status.Code(err) != codes.Unavailable {
			t.Errorf("got %v, want UNAVAILABLE", err)
		}
	})
}
