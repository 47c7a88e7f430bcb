package node

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

// startCluster starts nodes n1, n2 … and waits until all replicas are in place. It returns the nodes and their directories. The nodes
// are closed at the end of the test.
func (l *lan) startCluster(count int) (nodes []*Node, dirs []string) {
	t := l.t
	t.Helper()

	for i := range count {
		join := ""
		if i > 0 {
			join = nodes[0].gossip.Addr()
		}

		dirs = append(dirs, t.TempDir())
		n := l.start(fmt.Sprint("n", i+1), dirs[i], join)
		t.Cleanup(func() { _ = n.Close() })
		nodes = append(nodes, n)
	}

	eventually(t, "all replicas are there", func() bool { return allVoters(nodes...) })
	return nodes, dirs
}

// logBuffer collects the log of a node.
type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (b *logBuffer) Write(p []byte) (int, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.Write(p)
}

func (b *logBuffer) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.text.String()
}

// startJoining starts a node in the background, because its join request may be rejected. The returned functions report whether
// the node has joined and what it has logged.
func (l *lan) startJoining(name, join string, change ...func(*Config)) (joined func() bool, logText func() string) {
	t := l.t
	t.Helper()

	log := &logBuffer{}
	cfg := Config{
		Name: name, Dir: t.TempDir(), Join: []string{join}, Types: []fsm.Type{limits.Type()},
		Logger:  slog.New(slog.NewTextHandler(log, nil)),
		OnFatal: func(err error) { t.Error(err) },
	}

	l.attach(&cfg)
	for _, f := range change {
		f(&cfg)
	}

	ctx, cancel := context.WithCancel(context.Background())
	var opened atomic.Pointer[Node]
	var opening sync.WaitGroup
	opening.Go(func() {
		if n, err := Open(ctx, cfg); err == nil {
			opened.Store(n)
		}
	})

	t.Cleanup(func() {
		cancel()
		opening.Wait()
		if n := opened.Load(); n != nil {
			_ = n.Close()
		}
		_ = cfg.Peer.Close()
	})
	return func() bool { return opened.Load() != nil }, log.String
}

// impostor returns a network client that impersonates the node with the given id, using a newly generated key. It also returns the
// public key.
func (l *lan) impostor(id string, to *Node) (*raftnet.Net, string) {
	t := l.t
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	s := raftnet.New(raftnet.Config{
		NodeID: id, Key: private, KeyOf: func(string) (string, bool) { return to.dir.PublicKey(), true },
		Resolve: func(string) (string, bool) { return to.cfg.PeerAddr, true }, Dial: l.host().Dial,
	})
	t.Cleanup(s.Close)
	return s, raftnet.EncodePublicKey(public)
}

func requestJoinAs(t *testing.T, s *raftnet.Net, req joinRequest, to *Node) error {
	t.Helper()
	request, err := json.Marshal(req)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	_, err = s.Call(ctx, to.ID(), callJoin, request)
	return err
}

// Forged requests must neither change what the cluster knows about a member nor add members.
func TestForgedRequestsToJoinChangeNothing(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, _ := l.startCluster(2)
		n := nodes[0]
		victim := nodes[1]
		before, _ := n.Topology().Node(victim.ID())
		forged := before
		forged.GRPC = "evil:1"
		forged.Peer = "evil:2"

		s, key := l.impostor(victim.ID(), n)
		for name, key := range map[string]string{"with its key": before.Key, "with another key": key, "without a key": ""} {
			forged.Key = key
			if err := requestJoinAs(t, s, joinRequest{Node: forged}, n); err == nil {
				t.Errorf("accepted %s", name)
			}
		}

		goroutines := runtime.NumGoroutine()
		for i := range 60 {
			id := datadir.NewID()
			s, key := l.impostor(id, n)
			if err := requestJoinAs(t, s, joinRequest{Node: catalog.Node{ID: id, Name: id, Peer: "evil:3", Key: key, Level: fsm.Level}}, n); err == nil {
				t.Fatalf("request %d was accepted", i)
			}
			s.Close()
		}

		eventually(t, "their goroutines end", func() bool { return runtime.NumGoroutine() < goroutines+30 })
		if after, _ := n.Topology().Node(victim.ID()); after != before {
			t.Errorf("the member is now %+v, was %+v", after, before)
		}

		g, _ := n.Group(catalogGroup)
		if t2 := n.Topology(); len(t2.Nodes) != 2 || len(g.Members()) != 2 {
			t.Errorf("%d nodes, %d members of the catalog's group", len(t2.Nodes), len(g.Members()))
		}
	})
}

func TestTheNumberOfJoiningNodesIsLimited(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, _ := l.startCluster(1)
		for i := range maxJoining {
			id := datadir.NewID()
			record := catalog.Node{ID: id, Name: id, Peer: fmt.Sprint("127.0.0.1:", i+100), Key: id, Level: fsm.Level}
			if _, err := nodes[0].catalog.command(t.Context(), catalog.Call(catalog.OpPutNode, record)); err != nil {
				t.Fatal(err)
			}
		}

		joined, logText := l.startJoining("late", nodes[0].gossip.Addr())
		eventually(t, "a rejection", func() bool { return strings.Contains(logText(), "16 nodes are joining") })
		if joined() {
			t.Error("the node joined")
		}
	})
}

func TestNonLoopbackJoinRequiresSecret(t *testing.T) {
	dir, err := datadir.Open(t.Context(), datadir.Options{Path: "data", FS: vfs.NewMem(), AllowNew: true})
	if err != nil {
		t.Fatal(err)
	}

	secret := datadir.NewJoinSecret()
	member := dir.PublicKey()
	n := &admission{publicKey: member, secret: func() string { return secret }}
	local, remote := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 2)}, &net.TCPAddr{IP: net.IPv4(192, 0, 2, 1)}
	right := joinProof(secret, proofOfRequest, "joiner", member)
	for _, tt := range []struct {
		name  string
		addr  net.Addr
		proof []byte
		ok    bool
	}{
		{"loopback without", local, nil, true},
		{"loopback, wrong", local, []byte("x"), false},
		{"remote without", remote, nil, false},
		{"remote, right", remote, right, true},
		{"of another node", remote, joinProof(secret, proofOfRequest, "other", member), false},
		{"for another member", remote, joinProof(secret, proofOfRequest, "joiner", "other"), false},
		{"a response's", remote, joinProof(secret, proofOfResponse, "joiner", member), false},
		{"another secret", remote, joinProof("x", proofOfRequest, "joiner", member), false},
		{"an address that is none", nil, nil, false},
	} {
		if err := n.authorize(raftnet.PeerInfo{Key: "joiner", Addr: tt.addr}, tt.proof); (err == nil) != tt.ok {
			t.Errorf("%s: %v", tt.name, err)
		}
	}

	old := &admission{publicKey: member, secret: func() string { return "" }} // a member of a cluster without a secret
	if old.authorize(raftnet.PeerInfo{Key: "joiner", Addr: remote}, joinProof("", proofOfRequest, "joiner", member)) == nil {
		t.Error("a proof without a secret was accepted")
	}
}

// Every node that joins stores the secret, whether it was started with it or not. A node with another secret is
// rejected, and does not learn why.
func TestTheJoinSecretIsCheckedAndStored(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, dirs := l.startCluster(1)
		secret := nodes[0].JoinSecret()
		if len(secret) != 64 {
			t.Fatalf("the secret is %q, want 64 digits", secret)
		}

		for name, given := range map[string]string{"without": "", "with": secret + "\n"} {
			dir := t.TempDir()
			n := l.start(name, dir, nodes[0].gossip.Addr(), func(cfg *Config) { cfg.JoinSecret = given })
			defer n.Close()
			dirs = append(dirs, dir)
		}

		for _, dir := range dirs {
			path := filepath.Join(dir, "join-secret")
			text, err := os.ReadFile(path)
			info, statErr := os.Stat(path)
			if err != nil || statErr != nil || strings.TrimSpace(string(text)) != secret || info.Mode().Perm() != 0o600 {
				t.Errorf("stored secret = %q, error %v, mode %v; want the cluster's secret with mode 0600", text, err, info.Mode())
			}
		}

		joined, logText := l.startJoining("wrong", nodes[0].gossip.Addr(), func(cfg *Config) { cfg.JoinSecret = datadir.NewJoinSecret() })
		eventually(t, "a rejection", func() bool { return strings.Contains(logText(), "rejected") })
		if joined() || strings.Contains(logText(), "another join secret") {
			t.Errorf("with a wrong secret: %s", logText())
		}

		if err := requestJoinAs(t, first(l.impostor(datadir.NewID(), nodes[0])), joinRequest{Proof: []byte("wrong")}, nodes[0]); !errors.Is(err, raftnet.ErrRejected) {
			t.Errorf("a wrong proof: %v", err)
		}
	})
}

func first[A, B any](a A, _ B) A { return a }

// A node that lost its data joins again under its old name and replaces the old member. The name of a live member
// cannot be taken.
func TestNewNodeReplacesDeadMemberWithSameName(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, _ := l.startCluster(3)
		joined, logText := l.startJoining("n3", nodes[0].gossip.Addr())
		eventually(t, "the reason is reported", func() bool { return strings.Contains(logText(), "the name n3 belongs to node "+nodes[2].ID()) })
		if joined() {
			t.Fatal("two live nodes have one name")
		}

		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}

		eventually(t, "the new node has joined", func() bool { return joined() })
		eventually(t, "and has the replicas of the old one", func() bool {
			topology := nodes[0].Topology()
			old, _ := topology.Node(nodes[2].ID())
			return old.State == catalog.Removed && !slices.ContainsFunc(topology.Shards, func(s catalog.Shard) bool {
				return len(s.Replicas) != 3 || slices.ContainsFunc(s.Replicas, func(r catalog.Replica) bool { return r.Node == old.ID || r.Role != catalog.Voter })
			})
		})
	})
}

// Two nodes may have the same default name by accident. The new node must not replace the existing member, which may only
// be restarting.
func TestNodeWithDefaultNameDoesNotReplaceMember(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, _ := l.startCluster(3)
		joined, logText := l.startJoining("n3", nodes[0].gossip.Addr(), func(cfg *Config) { cfg.NameIsDefault = true })
		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}

		eventually(t, "a rejection that says how to replace it", func() bool { return joined() || strings.Contains(logText(), "--name n3 to replace") })
		if member, _ := nodes[0].Topology().Node(nodes[2].ID()); joined() || member.State != catalog.Active {
			t.Errorf("joined: %v; the member that is down is %s", joined(), member.State)
		}
	})
}

func TestAMemberDoesNotStartInAnotherCluster(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		one, dirs := l.startCluster(1)
		other, _ := l.startCluster(1)
		if err := one[0].Close(); err != nil {
			t.Fatal(err)
		}

		why := mustNotStart(t, dirs[0], func(cfg *Config) {
			l.attach(cfg)
			cfg.Bootstrap, cfg.Join = false, []string{other[0].gossip.Addr()}
		})

		for _, id := range []string{one[0].ClusterID(), other[0].ClusterID(), "--join"} {
			if !strings.Contains(why, id) {
				t.Errorf("the error does not mention %s: %s", id, why)
			}
		}

		if err := l.start("n1", dirs[0], "127.0.0.1:1").Close(); err != nil { // no node responds there
			t.Error(err)
		}
	})
}

// With a copied data directory, two processes have the same identity.
func TestClonedNodeStopsWhileOriginalIsRunning(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes, dirs := l.startCluster(3)
		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}

		copied := filepath.Join(t.TempDir(), "copy")
		if err := os.CopyFS(copied, os.DirFS(dirs[2])); err != nil {
			t.Fatal(err)
		}

		original := l.start("n3", dirs[2], nodes[0].gossip.Addr())
		eventually(t, "the original is back", func() bool { return allVoters(nodes[0], nodes[1], original) })
		reasons := make(chan error, 100)

		duplicate := l.start("n3", copied, nodes[0].gossip.Addr(), func(cfg *Config) { cfg.OnFatal = func(err error) { reasons <- err } })
		if reason := <-reasons; !strings.Contains(reason.Error(), original.cfg.PeerAddr) || !strings.Contains(reason.Error(), "copy") {
			t.Errorf("the original is at %s, the copy stops with: %v", original.cfg.PeerAddr, reason)
		}

		if err := errors.Join(duplicate.Close(), original.Close()); err != nil {
			t.Fatal(err)
		}

		moved := filepath.Join(t.TempDir(), "moved") // the first copy is out of date by now
		if err := os.CopyFS(moved, os.DirFS(dirs[2])); err != nil {
			t.Fatal(err)
		}

		again := l.start("n3", moved, nodes[0].gossip.Addr())
		defer again.Close()
		eventually(t, "a new copy serves when the original is gone", func() bool { return allVoters(nodes[0], nodes[1], again) })
	})
}
