package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	restorepb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/admin/backup"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/testenv"
	format "github.com/holdfastdb/holdfast/storage/backup"
)

// chain is a fixture that creates numbered short links across all shards, each after the previous link was acknowledged. A
// consistent backup must therefore contain links 1 to n without a gap.
type chain struct {
	*Cluster
	t      *testing.T
	sdk    *client.Client
	dir    string
	length atomic.Int64
}

func withChain(t *testing.T, encrypted bool, test func(*testing.T, *chain)) {
	synctest.Test(t, func(t *testing.T) {
		c := &chain{t: t, dir: t.TempDir()}
		c.Cluster = New(Options{Seed: 1, Nodes: 3, Shards: 3, Encrypted: encrypted, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		err := c.Start(ctx)
		if err == nil {
			c.sdk, err = c.Dial(ctx, clientIPs[0])
		}
		if err != nil {
			t.Fatal(err)
		}

		defer func() {
			if err := errors.Join(c.sdk.Close(), c.Stop()); err != nil {
				t.Error(err)
			}
		}()
		test(t, c)
	})
}

// extend creates the next link of the chain, and pads its URL with the given number of bytes.
func (c *chain) extend(padding int) {
	n := c.length.Load() + 1
	target := fmt.Sprintf("https://example.com/chain%d/%s", n, strings.Repeat("x", padding))
	if _, err := c.sdk.Links().Create(c.t.Context(), target, &links.CreateOptions{Alias: fmt.Sprint("link", n)}); err != nil {
		c.t.Errorf("link %d: %v", n, err)
	}
	c.length.Store(n)
}

var chainLink = regexp.MustCompile(`/chain(\d+)/`)

// backUp takes a backup and returns the number of the last link in it. It fails the test if the backup's chain has a gap or lacks
// a link that was acknowledged before the backup began.
func (c *chain) backUp(o *backup.CreateOptions) (last int, _ error) {
	ctx := c.t.Context()
	before := int(c.length.Load())
	r, err := backup.Create(ctx, c.sdk.Conn(), c.dir, o)
	if err != nil {
		return 0, err
	}

	b, err := format.Open(ctx, c.dir, r.ID, nil)
	if err != nil {
		return 0, err
	}

	found := make(map[int]bool)
	for _, s := range b.Shards {
		for i := range s.Types {
			err = errors.Join(err, b.Rows(ctx, &s.Types[i], func(_, value []byte) error {
				if m := chainLink.FindSubmatch(value); m != nil {
					n, _ := strconv.Atoi(string(m[1]))
					found[n], last = true, max(last, n)
				}
				return nil
			}))
		}
	}

	if len(found) != last || last < before {
		c.t.Errorf("the backup has %d of the first %d links; %d were acknowledged before it began", len(found), last, before)
	}
	return last, errors.Join(err, b.Close())
}

func TestBackupUnderLoadIsConsistentAcrossShards(t *testing.T) {
	testenv.Slow(t)
	withChain(t, false, func(t *testing.T, c *chain) {
		for i, s := range c.list() { // each node leads one shard
			group := uint32(i + 1)
			for begin := time.Now(); c.leader(group) != s; time.Sleep(100 * time.Millisecond) {
				if time.Since(begin) > 5*time.Minute {
					t.Fatalf("%s does not lead shard %d", s.name, group)
				}

				if leader := c.leader(group); leader != nil {
					from, _ := leader.running().Node.Group(group)
					to, _ := s.running().Node.Group(group)
					_ = from.TransferLeadership(t.Context(), to.ReplicaID())
				}
			}
		}

		var done atomic.Bool
		var writer sync.WaitGroup
		writer.Go(func() {
			for ; !done.Load(); time.Sleep(10 * time.Millisecond) {
				c.extend(0)
			}
		})

		// Slow down one network link at a time. Every leader still commits quickly, but one leader receives the backup request late.
		for _, from := range c.list() {
			for _, to := range c.list() {
				if from == to {
					continue
				}

				link := network.Link{From: from.ip, To: to.ip}
				c.net.SetQuality(link, network.Quality{Latency: 200 * time.Millisecond})
				if _, err := c.backUp(nil); err != nil {
					t.Error(err)
				}
				c.net.SetQuality(link, network.Default)
			}
		}

		done.Store(true)
		writer.Wait()
	})
}

func TestBackupSurvivesLeaderChangesButFailsIfAllNodesStop(t *testing.T) {
	testenv.Slow(t)
	withChain(t, false, func(t *testing.T, c *chain) {
		const length = 240 // enough that a shard's backup takes more than one page of rows
		for range length {
			c.extend(8000)
		}
		onFirstProgress := func(f func()) *backup.CreateOptions {
			once := sync.OnceFunc(f)
			return &backup.CreateOptions{Rate: 128 << 10, Progress: func(int, int, int64) { once() }}
		}
		got, err := c.backUp(onFirstProgress(func() {
			for _, s := range c.list() {
				s.running().Node.TransferAllLeadership(t.Context())
				c.extend(0)
			}
		}))
		if got != length || err != nil {
			t.Errorf("with new leaders: got %d links, %v; want %d", got, err, length)
		}

		_, err = c.backUp(onFirstProgress(func() {
			for _, s := range c.list() {
				if err := s.stop(); err != nil { // fails if the backup has left a storage view open
					t.Error(err)
				}
			}
		}))
		if ids, _ := format.IDs(c.dir); err == nil || len(ids) != 1 {
			t.Errorf("without nodes: got %v and the backups %v, want an error and only the first backup", err, ids)
		}

		for _, s := range c.list()[1:] {
			s.start()
		}
		for begin := time.Now(); err != nil && time.Since(begin) < 5*time.Minute; time.Sleep(5 * time.Second) {
			_, err = c.backUp(nil)
		}
		if err != nil {
			t.Errorf("with two of three nodes: %v", err)
		}
	})
}

func TestBackupSucceedsWithAnyOneNodeStopped(t *testing.T) {
	testenv.Slow(t)
	for i := range 3 {
		withChain(t, false, func(t *testing.T, c *chain) {
			if err := c.list()[i].stop(); err != nil {
				t.Error(err)
			}

			time.Sleep(time.Second) // until the client has seen the connection close
			if _, err := c.backUp(nil); err != nil {
				t.Errorf("without %s: %v", c.list()[i].name, err)
			}
		})
	}
}

func TestPlaintextBackupOfEncryptedClusterRequiresOptIn(t *testing.T) {
	withChain(t, true, func(t *testing.T, c *chain) {
		c.extend(0)
		if _, err := c.backUp(nil); err == nil || !strings.Contains(err.Error(), "encrypted at rest") {
			t.Errorf("got %v, want a rejection", err)
		}

		if _, err := c.backUp(&backup.CreateOptions{AllowUnencrypted: true}); err != nil {
			t.Error(err)
		}
	})
}

func TestBackupIsRejectedDuringRestore(t *testing.T) {
	withChain(t, false, func(t *testing.T, c *chain) {
		api := restorepb.NewRestoreClient(c.sdk.Conn())
		req := &restorepb.BeginRestoreRequest{BackupId: "old", Types: []string{"links"}, ClientLevel: fsm.Level}
		for begin := time.Now(); ; time.Sleep(time.Second) { // leaders may still move
			if _, err := api.BeginRestore(t.Context(), req); err == nil {
				break
			} else if time.Since(begin) > time.Minute {
				t.Fatal(err)
			}
		}

		if _, err := c.backUp(nil); err == nil || !strings.Contains(err.Error(), "a restore is unfinished") {
			t.Errorf("got %v, want a rejection", err)
		}
	})
}
