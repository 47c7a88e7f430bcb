// Package gossip uses hashicorp/memberlist (SWIM) to track which nodes are alive, where they listen and which shards they
// lead. This information is only a hint: the catalog is the authority on the membership of the cluster and of each Raft
// group.
package gossip

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"maps"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Member is gossip's view of a node.
type Member struct {
	NodeID string
	Gossip string // gossip address, as host:port
	Meta   Meta
	Alive  bool
}

// Config configures gossip.
type Config struct {
	NodeID string
	Bind   string // host:port
	// Advertise is the host at which other nodes reach this one, if it differs from the host in Bind.
	Advertise string
	Meta      Meta
	// Identity is the private key that signs this node's metadata and leader announcements. Meta.Key is its public key.
	Identity ed25519.PrivateKey
	// KeyOf returns a node's public key from the catalog, or "" if the catalog has none. complete reports whether this
	// node has a copy of the catalog. KeyOf is called with locks held and must not block.
	KeyOf func(nodeID string) (key string, complete bool)
	// Key is the AES key (16, 24 or 32 bytes) that encrypts and authenticates the traffic. It is ignored on a loopback
	// address, where gossip is unencrypted, and required on any other.
	Key []byte
	// Join lists seed addresses. While any node is missing, the seeds are contacted in addition to the addresses from SetKnownPeers,
	// which may all be stale. Host names are resolved on every attempt.
	Join []string
	// Transport replaces the UDP and TCP sockets in tests.
	Transport memberlist.Transport
	// OnChange is called after a node joins, leaves or changes its metadata. Calls are coalesced and made from a single
	// goroutine, with no locks held.
	OnChange func()
	// OnMissingMember is called when a cluster reports that it expects one of its missing members at this address. It
	// must not block.
	OnMissingMember func(MissingMember)
	Logger          *slog.Logger
}

// Gossip is this node's participant in the gossip protocol. Its methods are safe for concurrent use.
type Gossip struct {
	cfg   Config
	list  *memberlist.Memberlist
	queue memberlist.TransmitLimitedQueue

	mu      sync.Mutex
	meta    Meta
	members map[string]Member
	leads   map[uint32]LeaderAnnouncement
	known   []string // gossip addresses of the cluster's nodes, see SetKnownPeers

	foreign   atomic.Pointer[ClusterMismatchError] // the most recently seen other cluster
	fullNodes atomic.Int64                         // number of live nodes with Meta.DiskFull or Meta.DiskLow set

	changed    sleep.Wakeup // wakes notify
	knownAdded sleep.Wakeup // wakes rejoin when known has new addresses
	stop       context.CancelFunc
	wg         sync.WaitGroup
	close      func() error
}

// LeaderAnnouncement announces that NodeID is the leader of Group in Term.
type LeaderAnnouncement struct {
	Group  uint32 `json:"g"`
	Term   uint64 `json:"t"`
	NodeID string `json:"n"`
	// Signature is the leader's Ed25519 signature over the other fields.
	Signature []byte `json:"s,omitempty"`
}

// maxNodeID is the maximum accepted length of a node id, in bytes. Real ids are shorter.
const maxNodeID = 64

// rejoinInterval is how often a node tries to rejoin known nodes that it does not see as alive. memberlist forgets dead
// nodes, so the two sides of a healed partition would otherwise never reconnect.
var rejoinInterval = 10 * time.Second // tests change it

// Start opens the sockets and starts gossiping. The caller must call Close to stop.
func Start(cfg Config) (*Gossip, error) {
	host, portText, err := net.SplitHostPort(cfg.Bind)
	if err != nil {
		return nil, fmt.Errorf("gossip address %q: %w", cfg.Bind, err)
	}

	port, err := strconv.Atoi(portText)
	if err != nil {
		return nil, fmt.Errorf("gossip address %q: port: %w", cfg.Bind, err)
	}

	if err := cfg.Meta.checkSize(); err != nil {
		return nil, err
	}

	mc := memberlist.DefaultLANConfig()
	if cfg.Transport == nil {
		ip, err := resolve(host)
		if err != nil {
			return nil, fmt.Errorf("gossip address %q: %w", cfg.Bind, err)
		}
		if len(cfg.Key) == 0 && !ip.IsLoopback() {
			return nil, fmt.Errorf("gossip address %q can be reached from other machines and needs the cluster's join secret: pass it with --join-secret-file", cfg.Bind)
		}
		if !ip.IsLoopback() {
			mc.SecretKey = cfg.Key
		}

		host = ip.String()
		if cfg.Advertise != "" {
			if ip, err = resolve(cfg.Advertise); err != nil {
				return nil, fmt.Errorf("advertised host %q: %w", cfg.Advertise, err)
			}
			mc.AdvertiseAddr = ip.String()
		}
	}

	g := &Gossip{
		cfg: cfg, meta: cfg.Meta,
		members: make(map[string]Member), leads: make(map[uint32]LeaderAnnouncement), changed: sleep.NewWakeup(),
		knownAdded: sleep.NewWakeup(),
	}

	mc.Name = cfg.NodeID
	mc.BindAddr = host
	mc.BindPort = port
	mc.AdvertisePort = port
	mc.Transport = cfg.Transport
	mc.EnableCompression = false // messages are too small for compression to be worth the CPU time
	mc.SuspicionMaxTimeoutMult = 2
	mc.PushPullInterval = 15 * time.Second
	mc.DeadNodeReclaimTime = time.Second // a node may return at another address: its key proves its identity
	mc.Delegate = (*delegate)(g)
	mc.Events = (*events)(g)
	mc.Alive = (*guard)(g)
	mc.Merge = (*guard)(g)
	mc.LogOutput, mc.Logger = nil, log.New(logWriter{cfg.Logger}, "", 0)

	// memberlist.Create calls the delegates, which use the queue, so the queue must be set up first.
	g.queue = memberlist.TransmitLimitedQueue{RetransmitMult: 3, NumNodes: g.aliveCount}
	if cfg.Transport == nil {
		sockets, err := listen(host, port, len(mc.SecretKey) > 0, mc.Logger)
		if err != nil {
			return nil, fmt.Errorf("start gossip on %s: %w", cfg.Bind, err)
		}
		mc.Transport, mc.BindPort, mc.AdvertisePort = sockets, sockets.GetAutoBindPort(), sockets.GetAutoBindPort()
	}

	if g.list, err = memberlist.Create(mc); err != nil {
		return nil, errors.Join(fmt.Errorf("start gossip on %s: %w", cfg.Bind, err), mc.Transport.Shutdown())
	}

	ctx, stop := context.WithCancel(context.Background())
	g.stop = stop
	g.close = sync.OnceValue(g.shutdown)
	g.wg.Go(func() { g.notify(ctx) })
	g.wg.Go(func() { g.rejoin(ctx) })
	return g, nil
}

// Addr returns the address at which other nodes can join.
func (g *Gossip) Addr() string { return g.list.LocalNode().Address() }

// ClusterMismatchError is returned, wrapped, by Join if the contacted nodes belong to another cluster.
type ClusterMismatchError struct{ ClusterID string }

func (e *ClusterMismatchError) Error() string { return "they belong to cluster " + e.ClusterID }

// Join contacts the nodes at the given gossip addresses. It succeeds if it can exchange state with at least one.
func (g *Gossip) Join(addrs []string) error {
	if _, err := g.list.Join(addrs); err != nil {
		text := strings.Join(strings.Fields(err.Error()), " ") // memberlist flattens the causes into multi-line text
		foreign := g.foreign.Load()
		switch {
		case foreign != nil && strings.Contains(text, foreign.Error()):
			err = foreign
		case strings.Contains(text, "no installed keys could decrypt"):
			err = errors.New("they have another join secret")
		default:
			err = fmt.Errorf("no node responds at %s: check that these are the --gossip addresses of running nodes: %s", strings.Join(addrs, ", "), text)
		}
		return err
	}

	return nil
}

// SetKnownPeers sets the gossip addresses of all other nodes in the cluster, which are used to rejoin missing nodes. New
// addresses are contacted immediately, so that a node that has just started need not wait to see its peers.
func (g *Gossip) SetKnownPeers(addrs []string) {
	g.mu.Lock()
	defer g.mu.Unlock()

	old := g.known
	if slices.Equal(old, addrs) {
		return
	}

	g.known = slices.Clone(addrs)
	if slices.ContainsFunc(addrs, func(addr string) bool { return !slices.Contains(old, addr) }) {
		g.knownAdded.Signal()
	}
}

// SetMeta replaces this node's metadata, and waits up to five seconds for the update to be broadcast.
func (g *Gossip) SetMeta(meta Meta) error {
	g.mu.Lock()
	g.meta = meta
	g.mu.Unlock()

	if err := g.list.UpdateNode(5 * time.Second); err != nil {
		return fmt.Errorf("broadcast node metadata: %w", err)
	}
	return nil
}

// Members returns all known nodes, including this one, ordered by id.
func (g *Gossip) Members() []Member {
	g.mu.Lock()
	defer g.mu.Unlock()

	return slices.SortedFunc(maps.Values(g.members), func(a, b Member) int { return cmp.Compare(a.NodeID, b.NodeID) })
}

// Member returns the node with the given id.
func (g *Gossip) Member(nodeID string) (Member, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m, ok := g.members[nodeID]
	return m, ok
}

// AnnounceLeader tells the other nodes that this node leads a group.
func (g *Gossip) AnnounceLeader(group uint32, term uint64) {
	lead := LeaderAnnouncement{Group: group, Term: term, NodeID: g.cfg.NodeID}
	lead.Signature = g.sign(lead.signedBytes())
	g.storeAnnouncement(lead)
	g.broadcast(lead)
}

// broadcast queues an announcement for a few nodes, which rebroadcast it. Gossip is the only way in which nodes without
// a replica of a group learn its leader.
func (g *Gossip) broadcast(lead LeaderAnnouncement) {
	msg, err := json.Marshal(lead)
	if err != nil {
		return // cannot happen with these fields
	}
	g.queue.QueueBroadcast(&announcement{name: strconv.FormatUint(uint64(lead.Group), 10), msg: msg})
}

// Leader returns the announcement with the highest known term for a group.
func (g *Gossip) Leader(group uint32) (LeaderAnnouncement, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	lead, ok := g.leads[group]
	return lead, ok
}

// Close announces that this node is leaving, so that peers need not wait for failure detection, and stops gossiping. It is
// idempotent.
func (g *Gossip) Close() error { return g.close() }

func (g *Gossip) shutdown() error {
	g.stop()
	g.wg.Wait()
	if err := g.list.Leave(time.Second); err != nil {
		g.cfg.Logger.Warn("could not announce the shutdown, other nodes will detect it", "error", err)
	}
	return g.list.Shutdown()
}

// acceptAnnouncement stores an announcement received from another node if it has a newer term and a valid signature. It reports
// whether the announcement passed these checks.
func (g *Gossip) acceptAnnouncement(lead LeaderAnnouncement) bool {
	if known, _ := g.Leader(lead.Group); lead.Term <= known.Term || !g.verifyAnnouncement(&lead) {
		return false
	}
	g.storeAnnouncement(lead)
	return true
}

// storeAnnouncement stores an announcement unless one with a higher term is known for its group.
func (g *Gossip) storeAnnouncement(lead LeaderAnnouncement) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if lead.Term >= g.leads[lead.Group].Term {
		g.leads[lead.Group] = lead
	}
}

func (g *Gossip) aliveCount() int {
	g.mu.Lock()
	defer g.mu.Unlock()

	alive := 0
	for _, m := range g.members {
		if m.Alive {
			alive++
		}
	}
	return max(alive, 1)
}

// notify calls OnChange from its own goroutine, because memberlist's callbacks must not block.
func (g *Gossip) notify(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-g.changed:
			if g.cfg.OnChange != nil {
				g.cfg.OnChange()
			}
		}
	}
}

// rejoin contacts missing nodes every rejoinInterval, and whenever SetKnownPeers adds an address.
func (g *Gossip) rejoin(ctx context.Context) {
	ticker := time.NewTicker(rejoinInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ctx.Done():
			return
		case <-g.knownAdded:
		case <-ticker.C:
		}

		if addrs := g.rejoinAddrs(); len(addrs) > 0 {
			if err := g.Join(addrs); err != nil {
				g.cfg.Logger.DebugContext(ctx, "cannot rejoin known nodes", "error", err)
			}
		}
	}
}

// rejoinAddrs returns the seeds from Config.Join, followed by the known addresses at which no node is alive. It returns nil
// if there are known addresses and all of them are alive.
func (g *Gossip) rejoinAddrs() []string {
	g.mu.Lock()
	defer g.mu.Unlock()

	seen := make(map[string]bool, len(g.members))
	for _, m := range g.members {
		seen[m.Gossip] = seen[m.Gossip] || m.Alive
	}

	missing := slices.DeleteFunc(slices.Clone(g.known), func(addr string) bool { return seen[addr] })
	if len(missing) == 0 && len(g.known) > 0 {
		return nil
	}
	return append(slices.Clone(g.cfg.Join), missing...)
}

// update records a memberlist event for a node and schedules a call of Config.OnChange.
func (g *Gossip) update(n *memberlist.Node, alive bool) {
	var meta Meta
	if err := json.Unmarshal(n.Meta, &meta); err != nil {
		g.cfg.Logger.Warn("cannot decode a node's gossip metadata", "peer", n.Name, "error", err)
		return
	}

	g.mu.Lock()
	old := g.members[n.Name]
	m := Member{NodeID: n.Name, Gossip: n.Address(), Meta: meta, Alive: alive}

	g.members[n.Name] = m
	if m.Alive && (m.Meta.DiskFull || m.Meta.DiskLow) {
		g.fullNodes.Add(1)
	}
	if old.Alive && (old.Meta.DiskFull || old.Meta.DiskLow) {
		g.fullNodes.Add(-1)
	}
	if key, complete := g.cfg.KeyOf(n.Name); key == "" && complete && !alive {
		delete(g.members, n.Name) // it never became a member
	}
	g.mu.Unlock()

	g.changed.Signal()
}

// events implements memberlist.EventDelegate.
type events Gossip

func (e *events) NotifyJoin(n *memberlist.Node)   { (*Gossip)(e).update(n, true) }
func (e *events) NotifyUpdate(n *memberlist.Node) { (*Gossip)(e).update(n, true) }
func (e *events) NotifyLeave(n *memberlist.Node)  { (*Gossip)(e).update(n, false) }

// guard implements memberlist.AliveDelegate and memberlist.MergeDelegate. It rejects nodes from other clusters, and nodes
// that impersonate another node.
type guard Gossip

func (a *guard) NotifyAlive(n *memberlist.Node) error {
	var meta Meta
	if err := json.Unmarshal(n.Meta, &meta); err != nil {
		return fmt.Errorf("node %s: invalid metadata: %w", n.Name, err)
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if mine := a.meta.ClusterID; mine != "" && meta.ClusterID != "" && meta.ClusterID != mine {
		return fmt.Errorf("node %s belongs to cluster %s, this one to %s", n.Name, meta.ClusterID, mine)
	}
	if err := (*Gossip)(a).verifyNode(n, &meta); err != nil {
		return fmt.Errorf("node %.64q at %s: %w", n.Name, n.Address(), err)
	}
	return nil
}

// NotifyMerge implements memberlist.MergeDelegate. It is called during a join with all nodes that the other side knows. It
// cancels the join if some of them belong to another cluster and none to this one.
func (a *guard) NotifyMerge(nodes []*memberlist.Node) error {
	a.mu.Lock()
	mine := a.meta.ClusterID
	a.mu.Unlock()

	var foreign *ClusterMismatchError
	for _, n := range nodes {
		var meta Meta
		if err := json.Unmarshal(n.Meta, &meta); err != nil || meta.ClusterID == "" {
			continue // NotifyAlive checks it
		}
		if mine == "" || meta.ClusterID == mine {
			return nil
		}
		foreign = &ClusterMismatchError{meta.ClusterID}
	}

	if foreign == nil {
		return nil
	}
	if old := a.foreign.Swap(foreign); old == nil || *old != *foreign {
		a.warnForeignCluster(mine, foreign.ClusterID)
	}
	return foreign
}

// delegate implements memberlist.Delegate. It supplies this node's metadata and exchanges leader announcements.
type delegate Gossip

func (d *delegate) NodeMeta(limit int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()

	meta := d.meta
	meta.Signature = (*Gossip)(d).sign(meta.signedBytes(d.cfg.NodeID))
	b, err := json.Marshal(meta)
	if err != nil || len(b) > limit {
		d.cfg.Logger.Error("node metadata is too long for gossip: shorten the peer address", "bytes", len(b), "limit", limit)
		return nil
	}
	return b
}

func (d *delegate) NotifyMsg(b []byte) {
	var m message
	switch err := json.Unmarshal(b, &m); {
	case err != nil:
	case m.Missed != nil && d.cfg.OnMissingMember != nil:
		d.cfg.OnMissingMember(*m.Missed)
	case (*Gossip)(d).acceptAnnouncement(m.LeaderAnnouncement):
		(*Gossip)(d).broadcast(m.LeaderAnnouncement)
	}
}

func (d *delegate) GetBroadcasts(overhead, limit int) [][]byte {
	return d.queue.GetBroadcasts(overhead, limit)
}

func (d *delegate) LocalState(bool) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()

	leads := make([]LeaderAnnouncement, 0, len(d.leads))
	for _, lead := range d.leads {
		leads = append(leads, lead)
	}

	b, err := json.Marshal(leads)
	if err != nil {
		return nil
	}
	return b
}

func (d *delegate) MergeRemoteState(b []byte, _ bool) {
	var leads []LeaderAnnouncement
	if err := json.Unmarshal(b, &leads); err != nil {
		return
	}

	for _, lead := range leads {
		(*Gossip)(d).acceptAnnouncement(lead)
	}
}

// announcement is a queued broadcast of a LeaderAnnouncement. A newer announcement for the same group replaces it.
type announcement struct {
	name string
	msg  []byte
}

func (a *announcement) Invalidates(other memberlist.Broadcast) bool {
	o, ok := other.(*announcement)
	return ok && o.name == a.name
}
func (a *announcement) Name() string    { return a.name }
func (a *announcement) Message() []byte { return a.msg }
func (a *announcement) Finished()       {}

// logWriter forwards memberlist's log at debug level. The state changes that matter are available through Members.
type logWriter struct{ logger *slog.Logger }

func (w logWriter) Write(b []byte) (int, error) {
	w.logger.Debug("memberlist", "line", string(b))
	return len(b), nil
}

// resolve returns the IP address of a host, or 0.0.0.0 if host is empty. memberlist needs an IP address: given a host name,
// it listens on all interfaces.
func resolve(host string) (net.IP, error) {
	if host == "" {
		return net.IPv4zero, nil
	}

	addr, err := net.ResolveIPAddr("ip", host)
	if err != nil {
		return nil, err
	}
	return addr.IP, nil
}
