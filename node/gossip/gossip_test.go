package gossip

import (
	"bytes"
	"crypto/ed25519"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"testing"
	"time"
)

// keyOf returns a key derived from a node's id.
func keyOf(id string) ed25519.PrivateKey {
	seed := sha256.Sum256([]byte(id))
	return ed25519.NewKeyFromSeed(seed[:])
}

func metaOf(id, cluster, peer string) Meta {
	public, _ := keyOf(id).Public().(ed25519.PublicKey)
	return Meta{ClusterID: cluster, Peer: peer, Key: base64.RawURLEncoding.EncodeToString(public)}
}

func noCatalog(string) (string, bool) { return "", false }

func start(t *testing.T, id, cluster string, changed chan<- string) *Gossip {
	t.Helper()
	return startWith(t, id, cluster, changed, noCatalog)
}

func startWith(t *testing.T, id, cluster string, changed chan<- string, catalog func(string) (string, bool)) *Gossip {
	t.Helper()
	g, err := Start(Config{
		NodeID: id, Bind: "127.0.0.1:0", Identity: keyOf(id), KeyOf: catalog, Meta: metaOf(id, cluster, id+":2"),
		OnChange: func() {
			select {
			case changed <- id:
			default: // await also checks without a notification
			}
		},
		Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = g.Close() })
	return g
}

// await waits until ok returns true.
func await(t *testing.T, what string, changed <-chan string, ok func() bool) {
	t.Helper()
	deadline := time.After(time.Minute)
	poll := time.NewTicker(20 * time.Millisecond)
	defer poll.Stop()

	for !ok() {
		select {
		case <-changed:
		case <-poll.C:
		case <-deadline:
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func TestGossipSpreadsMembershipMetadataAndLeaders(t *testing.T) {
	changed := make(chan string, 100)
	a := start(t, "a", "c1", changed)
	b := start(t, "b", "", changed)
	a.AnnounceLeader(3, 7)
	if err := b.Join([]string{a.Addr()}); err != nil {
		t.Fatal(err)
	}
	await(t, "a sees b", changed, func() bool { m, ok := a.Member("b"); return ok && m.Alive && m.Meta.Peer == "b:2" })
	await(t, "b sees a's lead", changed, func() bool { l, ok := b.Leader(3); return ok && l.NodeID == "a" && l.Term == 7 })

	b.AnnounceLeader(3, 8)
	await(t, "a hears the newer leader", changed, func() bool { l, _ := a.Leader(3); return l.NodeID == "b" && l.Term == 8 })
	a.AnnounceLeader(3, 7)
	if l, _ := a.Leader(3); l.NodeID != "b" {
		t.Errorf("an older term replaced a newer one: %+v", l)
	}

	if err := b.SetMeta(metaOf("b", "c1", "b:9")); err != nil {
		t.Fatal(err)
	}
	await(t, "a sees b's new address", changed, func() bool { m, _ := a.Member("b"); return m.Meta.Peer == "b:9" })

	if err := b.Close(); err != nil {
		t.Fatal(err)
	}
	await(t, "a sees b leave", changed, func() bool { m, _ := a.Member("b"); return !m.Alive })
}

// If a restarted node did not contact its known peers at once, it would consider them dead until the next rejoinInterval.
func TestKnownNodesAreContactedImmediately(t *testing.T) {
	before := rejoinInterval
	t.Cleanup(func() { rejoinInterval = before }) // after the nodes are closed

	rejoinInterval = time.Hour
	changed := make(chan string, 100)
	a := start(t, "a", "c1", changed)
	b := start(t, "b", "c1", changed)
	b.SetKnownPeers([]string{a.Addr()})
	await(t, "b sees a", changed, func() bool { m, ok := b.Member("a"); return ok && m.Alive })
}

func TestNodesOfAnotherClusterAreNotAccepted(t *testing.T) {
	changed := make(chan string, 100)
	a := start(t, "a", "c1", changed)
	b := start(t, "b", "c2", changed)

	_ = b.Join([]string{a.Addr()}) // memberlist may or may not return an error: only the members matter
	if m, ok := a.Member("b"); ok {
		t.Errorf("a accepted %+v", m)
	}

	if m, ok := b.Member("a"); ok {
		t.Errorf("b accepted %+v", m)
	}
}

// Two clusters meet if the first node loses its data and is started with --bootstrap again. That node then serves an empty
// cluster at an address that clients know.
func TestContactBetweenTwoClustersIsLoggedOnce(t *testing.T) {
	var clusters [2]*Gossip
	logs := [2]logLineChan{make(logLineChan, 100), make(logLineChan, 100)}
	for i, cluster := range []string{"old", "new"} {
		g, err := Start(Config{
			NodeID: cluster, Bind: "127.0.0.1:0", Identity: keyOf(cluster), KeyOf: noCatalog, Meta: metaOf(cluster, cluster, "p:1"),
			Logger: slog.New(slog.NewTextHandler(logs[i], &slog.HandlerOptions{Level: slog.LevelWarn})),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = g.Close() })
		clusters[i] = g
	}

	for range 3 {
		if err := clusters[0].Join([]string{clusters[1].Addr()}); err == nil {
			t.Error("Join succeeded between different clusters")
		}
	}

	for i := range clusters {
		if got := <-logs[i]; !strings.Contains(got, "received gossip from nodes of another cluster") {
			t.Errorf("cluster %d logs %q", i, got)
		}
		if len(logs[i]) > 0 {
			t.Errorf("cluster %d warns again: %s", i, <-logs[i])
		}
	}
}

// logLineChan receives the lines that a logger writes.
type logLineChan chan string

func (l logLineChan) Write(b []byte) (int, error) {
	l <- string(b)
	return len(b), nil
}

// A node whose metadata is too large to be gossiped would be missing from every member list, including its own.
func TestStartRejectsOversizedMetadata(t *testing.T) {
	for _, length := range []int{200, 320, 600} { // the second address is too long once combined with the cluster's id
		g, err := Start(Config{NodeID: "n", Bind: "127.0.0.1:0", Identity: keyOf("n"), KeyOf: noCatalog, Meta: metaOf("n", "", strings.Repeat("x", length)), Logger: slog.New(slog.DiscardHandler)})
		if err == nil {
			_ = g.Close()
		}
		if rejected := err != nil; rejected != (length > 200) {
			t.Errorf("an address of %d bytes: %v", length, err)
		}
	}
}

// If memberlist is given a host name instead of an IP address, it listens on all interfaces.
func TestAHostNameIsResolvedBeforeListening(t *testing.T) {
	for _, key := range [][]byte{nil, make([]byte, 32)} {
		g, err := Start(Config{NodeID: "a", Bind: "localhost:0", Identity: keyOf("a"), KeyOf: noCatalog, Meta: metaOf("a", "", ""), Key: key, Logger: slog.New(slog.DiscardHandler)})
		if err != nil {
			t.Fatal(err)
		}

		if host, _, err := net.SplitHostPort(g.Addr()); err != nil || !net.ParseIP(host).IsLoopback() {
			t.Errorf("gossip listens on %s, %v; want a loopback address", g.Addr(), err)
		}
		if err := g.Close(); err != nil {
			t.Error(err)
		}
	}
}

// The address that a node listens on may be unreachable for others, such as behind NAT.
func TestTheAdvertisedHostIsAnnounced(t *testing.T) {
	g, err := Start(Config{
		NodeID: "a", Bind: "127.0.0.1:0", Identity: keyOf("a"), KeyOf: noCatalog, Meta: metaOf("a", "", ""),
		Advertise: "192.0.2.7", Key: make([]byte, 32), Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer g.Close()

	if host, port, err := net.SplitHostPort(g.Addr()); err != nil || host != "192.0.2.7" || port == "0" {
		t.Errorf("the announced address is %s, %v; want the host 192.0.2.7", g.Addr(), err)
	}
}

func TestPlainTextIsRejectedOffLoopback(t *testing.T) {
	if _, err := Start(Config{NodeID: "a", Bind: "0.0.0.0:0", Logger: slog.New(slog.DiscardHandler)}); err == nil {
		t.Error("started without a key on a public address")
	}
}

// On non-loopback addresses, only nodes with the same key can communicate.
func TestGossipBeyondLoopbackIsEncrypted(t *testing.T) {
	begin := func(id string, key byte) *Gossip {
		g, err := Start(Config{
			NodeID: id, Bind: "0.0.0.0:0", Identity: keyOf(id), KeyOf: noCatalog, Meta: metaOf(id, "", ""), Advertise: "127.0.0.1", Key: bytes.Repeat([]byte{key}, 32), Logger: slog.New(slog.DiscardHandler),
		})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = g.Close() })
		return g
	}

	a := begin("a", 1)
	b := begin("b", 1)
	other := begin("other", 2)
	if err := b.Join([]string{a.Addr()}); err != nil {
		t.Errorf("with the same key: %v", err)
	}

	if err := other.Join([]string{a.Addr()}); err == nil || !strings.Contains(err.Error(), "another join secret") {
		t.Errorf("with another key: %v", err)
	}
}

// Nodes of different versions must understand each other.
func TestTheFormatOfMessagesIsPinned(t *testing.T) {
	for want, v := range map[string]any{
		`{"g":3,"t":7,"n":"a","s":"AQ=="}`:          LeaderAnnouncement{Group: 3, Term: 7, NodeID: "a", Signature: []byte{1}},
		`{"c":"c1","p":"p:1","k":"key","s":"AQ=="}`: Meta{ClusterID: "c1", Peer: "p:1", Key: "key", Signature: []byte{1}},
	} {
		if got, err := json.Marshal(v); err != nil || string(got) != want {
			t.Errorf("%T is encoded as %s, %v; want %s", v, got, err, want)
		}
	}
}

// No message may replace a leader announcement with one from an older term.
func FuzzMessages(f *testing.F) {
	f.Add([]byte(`{"g":3,"t":7,"n":"b"}`))
	f.Add([]byte(`{"g":3,"t":4,"n":"b"}`))
	f.Add([]byte(`[{"g":3,"t":9,"n":"a"},{"g":3,"t":8,"n":"b"}]`))
	f.Add([]byte(`[{"g":3,"t":4,"n":"b"}]`))
	f.Add([]byte(`{"g":-1}`))

	f.Fuzz(func(t *testing.T, b []byte) {
		g := &Gossip{cfg: Config{KeyOf: noCatalog}, leads: map[uint32]LeaderAnnouncement{3: {Group: 3, Term: 5, NodeID: "a"}}}
		for range 2 {
			before := g.leads[3].Term
			(*delegate)(g).NotifyMsg(b)
			(*delegate)(g).MergeRemoteState(b, false)
			if after := g.leads[3].Term; after < before {
				t.Errorf("%q takes the term from %d to %d", b, before, after)
			}
		}
	})
}

// The leader sends its announcement to only three nodes, so the others must rebroadcast it.
func TestLeaderAnnouncementIsRebroadcastOnce(t *testing.T) {
	g := &Gossip{
		cfg:   Config{Identity: keyOf("b"), KeyOf: func(id string) (string, bool) { return metaOf(id, "", "").Key, true }},
		leads: map[uint32]LeaderAnnouncement{3: {Group: 3, Term: 5, NodeID: "a"}},
	}

	announce := func(term uint64) {
		lead := LeaderAnnouncement{Group: 3, Term: term, NodeID: "b"}
		lead.Signature = g.sign(lead.signedBytes())
		message, err := json.Marshal(lead)
		if err != nil {
			t.Fatal(err)
		}

		(*delegate)(g).NotifyMsg(message)
	}

	for _, tt := range []struct {
		term   uint64
		queued int
	}{{4, 0}, {5, 0}, {6, 1}} {
		announce(tt.term)
		if got := g.queue.NumQueued(); got != tt.queued {
			t.Errorf("after an announcement for term %d, %d broadcasts are queued, want %d", tt.term, got, tt.queued)
		}
	}

	g.queue.Reset()
	if announce(6); g.queue.NumQueued() != 0 {
		t.Error("a duplicate announcement was rebroadcast")
	}
}

func TestJoiningAnAddressWithoutGossipReturnsAdvice(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	go func() { // like another port of a node: it responds, but not with gossip
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			_, _ = c.Write(make([]byte, 16))
			_ = c.Close()
		}
	}()

	g := start(t, "a", "", make(chan string, 100))
	err = g.Join([]string{l.Addr().String()})
	if err == nil || !strings.Contains(err.Error(), l.Addr().String()) || !strings.Contains(err.Error(), "--gossip") || strings.Contains(err.Error(), "\n") {
		t.Errorf("got error %v, want the address and advice on one line", err)
	}
}

// Idle connections must not use up the file descriptors of the process.
func TestIdleConnectionsAreClosedForNewOnes(t *testing.T) {
	g := start(t, "a", "", make(chan string, 100))
	var silent []net.Conn
	for range 3 * maxStreams {
		c, err := net.Dial("tcp", g.Addr())
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		silent = append(silent, c)
	}

	_ = silent[0].SetReadDeadline(time.Now().Add(5 * time.Second)) // memberlist itself waits for ten seconds
	if _, err := silent[0].Read(make([]byte, 1)); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Error("the first of many idle connections is still open")
	}

	if err := start(t, "b", "", make(chan string, 100)).Join([]string{g.Addr()}); err != nil {
		t.Errorf("joining while there are idle connections: %v", err)
	}
}
