package process_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/process"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

const canaryValue = "planted-Hf9rT1xNe5"

// encryptedNode is a node that is restarted with different key rings.
type encryptedNode struct {
	t            *testing.T
	dir          string
	bolt         bool
	ring         atomic.Pointer[storagetest.Ring]
	acknowledged atomic.Int64 // number of values whose write was acknowledged
}

// run starts the node, checks that every acknowledged write is still readable, calls f while more values are written, and
// stops the node. It returns the error from process.Start.
func (n *encryptedNode) run(ring storagetest.Ring, f func(*process.Process)) error {
	t := n.t
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()

	cfg := process.Config{GRPC: "127.0.0.1:0", HTTP: "127.0.0.1:0", Peer: "127.0.0.1:0", Node: node.Config{
		Name: "n1", Zone: canaryValue, Dir: n.dir, Gossip: "127.0.0.1:0", Shards: 1, Replicas: 1, Bootstrap: true, BoltLog: n.bolt,
		LogBytes: 64 << 10, Timing: shard.Timing{Heartbeat: 100 * time.Millisecond, Commit: 50 * time.Millisecond},
	}}

	if ring != nil {
		n.ring.Store(&ring)
		cfg.Node.Encryption = datadir.Encryption{Reload: 10 * time.Millisecond, Ring: func(context.Context) (crypt.Ring, error) { return n.ring.Load(), nil }}
	}

	p, err := process.Start(ctx, cfg)
	if err != nil {
		return err
	}
	defer func() {
		if err := p.Close(ctx); err != nil {
			t.Error(err)
		}
	}()

	if err := p.WaitReady(ctx); err != nil {
		t.Fatal(err)
	}

	cl, err := client.Dial(ctx, client.Config{Addrs: []string{p.GRPCAddr()}})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cl.Close() }()

	store := cl.Sessions()
	value := strings.Repeat(canaryValue, 200)
	for i := range n.acknowledged.Load() {
		if got, err := store.GetSaved(ctx, fmt.Sprint(i)); err != nil || string(got.Data) != value {
			t.Fatalf("value %d: got other data than was saved, or the error %v", i, err)
		}
	}

	var stop atomic.Bool
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		for i := 0; i < 20 || !stop.Load(); i++ {
			if err := store.PutSaved(ctx, sessions.KeyOf(fmt.Sprint(n.acknowledged.Load())), []byte(value), time.Now().Add(time.Hour)); err != nil {
				t.Errorf("a write failed: %v", err)
				return
			}
			n.acknowledged.Add(1)
		}
	}()

	defer func() { stop.Store(true); <-stopped }()
	if f != nil {
		f(p)
	}
	return nil
}

// reload replaces the key ring, and waits until /metrics contains the given line and more values have been written.
func (n *encryptedNode) reload(p *process.Process, ring storagetest.Ring, line string) {
	n.t.Helper()
	n.ring.Store(&ring)

	enough := n.acknowledged.Load() + 20
	for deadline := time.Now().Add(time.Minute); time.Now().Before(deadline); time.Sleep(10 * time.Millisecond) {
		req, _ := http.NewRequestWithContext(n.t.Context(), http.MethodGet, "http://"+p.HTTPAddr()+"/metrics", nil)
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			n.t.Fatal(err)
		}

		text, _ := io.ReadAll(resp.Body)
		_ = resp.Body.Close()
		if strings.Contains(string(text), "\n"+line+"\n") && n.acknowledged.Load() >= enough {
			return
		}
	}

	n.t.Fatalf("with the ring %v, writes stopped or the metrics never had %s", ring, line)
}

func TestDataDirectoryIsEncryptedAndRotatedUnderLoad(t *testing.T) {
	for name, bolt := range map[string]bool{"pebble": false, "boltdb": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			n := &encryptedNode{t: t, dir: t.TempDir(), bolt: bolt}
			canaries := map[string]string{"state": canaryValue, "raft": canaryValue, "catalog": canaryValue, "node-key.pem": "PRIVATE KEY"}
			err := n.run(nil, func(p *process.Process) {
				canaries["join-secret"] = p.Node.JoinSecret()
				err := n.run(storagetest.Ring{1}, nil)
				if _, statErr := os.Stat(filepath.Join(n.dir, crypt.KeysFile)); err == nil || statErr == nil {
					t.Fatalf("a second node began to encrypt a directory that is in use: %v", err)
				}
			})
			if err != nil {
				t.Fatal(err)
			}

			for part, text := range canaries {
				if filesContaining(t, filepath.Join(n.dir, part), []byte(text)) == nil {
					t.Errorf("without encryption, the search finds nothing in %s", part)
				}
			}

			err = n.run(storagetest.Ring{1}, func(p *process.Process) {
				n.reload(p, storagetest.Ring{2}, "holdfast_encryption_reload_failed 1")
				n.reload(p, storagetest.Ring{1, 2}, "holdfast_encryption_reload_failed 0")
				n.reload(p, storagetest.Ring{2, 1}, `holdfast_encryption_key{key="2"} 1`)
				n.reload(p, storagetest.Ring{3, 2}, `holdfast_encryption_key{key="3"} 1`)
			})
			if err != nil {
				t.Fatal(err)
			}

			for _, text := range canaries {
				if files := filesContaining(t, n.dir, []byte(text)); files != nil {
					t.Errorf("%q is in %v", text, files)
				}
			}

			for _, ring := range []storagetest.Ring{nil, {2, 1}} {
				if err := n.run(ring, nil); !errors.Is(err, crypt.ErrMissingKey) || !strings.Contains(err.Error(), "with key 3") {
					t.Errorf("start with the ring %v: got %v, want an error that names key 3", ring, err)
				}
			}

			if err := n.run(storagetest.Ring{3}, nil); err != nil {
				t.Error(err)
			}
		})
	}
}
