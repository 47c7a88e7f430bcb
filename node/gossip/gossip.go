// Package gossip reports which nodes are alive, where they listen and which shards they lead. Its reports are only
// hints: the catalog decides which nodes are members of the cluster and of each Raft group.
package gossip

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/memberlist"
)

// Member is a node according to gossip.
type Member struct {
	NodeID string
	Gossip string // address
	Meta   Meta
	Alive  bool
	Since  time.Time // time of the last change of Alive, by this node's clock
}

// Config configures gossip.
type Config struct {
	NodeID string
	Bind   string // host:port
	// Advertise is the host at which others reach this node, if it differs from the one in Bind.
	Advertise string
	Meta      Meta
	// Identity signs the data of this node. Meta.Key is its public key.
	Identity ed25519.PrivateKey
	// KeyOf returns the public key of a node in the catalog, or "" if there is none, and reports whether this node has
	// a copy of the catalog. It must not block, and is called with locks held.
	KeyOf func(nodeID string) (key string, complete bool)
	// Key encrypts and authenticates the traffic. It has 16, 24 or 32 bytes. On a loopback address gossip is not
	// encrypted; on others it does not start without a key.
	Key []byte
	// Join lists addresses to call while nodes are missing, in addition to those of SetKnown, because all nodes may
	// have moved. Names are resolved each time.
	Join []string
	// Transport replaces the UDP and TCP sockets in tests.
	Transport memberlist.Transport
	// OnChange is called after a member came or went, without locks and from one goroutine at a time.
	OnChange func()
	// OnMissed is called when a cluster says that it misses a member at this node's address. It must not block.
	OnMissed func(Missed)
	Logger   *slog.Logger
}

// Gossip is a running member. Its methods are safe for concurrent use.
type Gossip struct {
	cfg   Config
	list  *memberlist.Memberlist
	queue memberlist.TransmitLimitedQueue

	mu      sync.Mutex
	meta    Meta
	members map[string]Member
	leads   map[uint32]Lead
	known   []string // gossip addresses of the cluster's nodes, see SetKnown

	foreign atomic.Pointer[ForeignError] // the last foreign cluster that was seen
	full    atomic.Int64                 // number of live members for AnyFull

	changed chan struct{}
	learned chan struct{} // wakes rejoin when known has new addresses
	stop    context.CancelFunc
	done    sync.WaitGroup
	close   func() error
}

// Lead says which node leads a group in a term.
type Lead struct {
	Group  uint32 `json:"g"`
	Term   uint64 `json:"t"`
	NodeID string `json:"n"`
	// Signature is made with the node's key.
	Signature []byte `json:"s,omitempty"`
}

// maxNodeID is longer than any node's id.
const maxNodeID = 64

// rejoinInterval is how often a node calls known nodes that it does not see. memberlist forgets dead nodes, so without
// these calls a healed partition would stay split.
var rejoinInterval = 10 * time.Second // tests change it

// Start starts to gossip.
func Start(cfg Config) (*Gossip, error) {
	host, portText, err := net.SplitHostPort(cfg.Bind)
	if err != nil {
		return nil, fmt.Errorf("gossip address %q: %w", cfg.Bind, err)
	}

	port, err := strconv.Atoi(portText)
	if err != nil {
		return nil, fmt.Errorf("gossip address %q: port: %w", cfg.Bind, err)
	}

	if err := cfg.Meta.fits(); err != nil {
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
		members: make(map[string]Member), leads: make(map[uint32]Lead), changed: make(chan struct{}, 1),
		learned: make(chan struct{}, 1),
	}

	mc.Name = cfg.NodeID
	mc.BindAddr = host
	mc.BindPort = port
	mc.AdvertisePort = port
	mc.Transport = cfg.Transport
	mc.EnableCompression = false // the messages are small: compressing them costs idle nodes more than it saves
	mc.SuspicionMaxTimeoutMult = 2
	mc.PushPullInterval = 15 * time.Second
	mc.DeadNodeReclaimTime = time.Second // a node may return at another address: its key proves its identity
	mc.Delegate = (*delegate)(g)
	mc.Events = (*events)(g)
	mc.Alive = (*guard)(g)
	mc.Merge = (*guard)(g)
	mc.LogOutput, mc.Logger = nil, log.New(logWriter{cfg.Logger}, "", 0)

	// memberlist.Create calls the delegates, which use the queue, so it must exist before.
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
	g.done.Add(2)
	go g.notify(ctx)
	go g.rejoin(ctx)
	return g, nil
}

// Addr returns the address at which other nodes can join.
func (g *Gossip) Addr() string { return g.list.LocalNode().Address() }

// ForeignError is returned, wrapped, by Join if members of another cluster answer.
type ForeignError struct{ ClusterID string }

func (e *ForeignError) Error() string { return "they belong to cluster " + e.ClusterID }

// Join calls the nodes at the given addresses. It succeeds if one of them answers.
func (g *Gossip) Join(addrs []string) error {
	if _, err := g.list.Join(addrs); err != nil {
		text := strings.Join(strings.Fields(err.Error()), " ") // memberlist returns only text, on several lines
		foreign := g.foreign.Load()
		switch {
		case foreign != nil && strings.Contains(text, foreign.Error()):
			err = foreign
		case strings.Contains(text, "no installed keys could decrypt"):
			err = errors.New("they have another join secret")
		default:
			err = fmt.Errorf("no node answers at %s: check that these are the --gossip addresses of running nodes: %s", strings.Join(addrs, ", "), text)
		}
		return err
	}

	return nil
}

// SetKnown sets the gossip addresses of all other nodes of the cluster, so that missing nodes can be called. New
// addresses are called at once. Otherwise a node that has just started would see no others for a while.
func (g *Gossip) SetKnown(addrs []string) {
	g.mu.Lock()
	defer g.mu.Unlock()

	old := g.known
	if slices.Equal(old, addrs) {
		return
	}

	g.known = slices.Clone(addrs)
	if slices.ContainsFunc(addrs, func(addr string) bool { return !slices.Contains(old, addr) }) {
		select {
		case g.learned <- struct{}{}:
		default:
		}
	}
}

// SetMeta changes the data that the node announces about itself.
func (g *Gossip) SetMeta(meta Meta) error {
	g.mu.Lock()
	g.meta = meta
	g.mu.Unlock()

	if err := g.list.UpdateNode(5 * time.Second); err != nil {
		return fmt.Errorf("gossip new node data: %w", err)
	}
	return nil
}

// Members returns all known nodes, including this one, ordered by id.
func (g *Gossip) Members() []Member {
	g.mu.Lock()
	defer g.mu.Unlock()

	all := make([]Member, 0, len(g.members))
	for _, m := range g.members {
		all = append(all, m)
	}

	slices.SortFunc(all, func(a, b Member) int { return cmp.Compare(a.NodeID, b.NodeID) })
	return all
}

// Member returns the node with the given id.
func (g *Gossip) Member(nodeID string) (Member, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	m, ok := g.members[nodeID]
	return m, ok
}

// Announce tells the other nodes that this node leads a group.
func (g *Gossip) Announce(group uint32, term uint64) {
	lead := Lead{Group: group, Term: term, NodeID: g.cfg.NodeID}
	lead.Signature = g.sign(lead.text())
	g.keep(lead)
	g.spread(lead)
}

// spread sends a lead to a few nodes, which pass it on. Nodes without a replica of the group learn of its leader only
// this way.
func (g *Gossip) spread(lead Lead) {
	msg, err := json.Marshal(lead)
	if err != nil {
		return // cannot happen with these fields
	}
	g.queue.QueueBroadcast(&announcement{name: strconv.FormatUint(uint64(lead.Group), 10), msg: msg})
}

// Leader returns the newest known leader of a group.
func (g *Gossip) Leader(group uint32) (Lead, bool) {
	g.mu.Lock()
	defer g.mu.Unlock()
	lead, ok := g.leads[group]
	return lead, ok
}

// Close tells the other nodes that this one leaves, so that they need not detect it, and stops. It may be called again.
func (g *Gossip) Close() error { return g.close() }

func (g *Gossip) shutdown() error {
	g.stop()
	g.done.Wait()
	if err := g.list.Leave(time.Second); err != nil {
		g.cfg.Logger.Warn("could not announce the shutdown, other nodes will detect it", "error", err)
	}
	return g.list.Shutdown()
}

// learn stores a lead that another node has sent, and reports whether it is new.
func (g *Gossip) learn(lead Lead) bool {
	if known, _ := g.Leader(lead.Group); lead.Term <= known.Term || !g.trusts(&lead) {
		return false
	}
	g.keep(lead)
	return true
}

// keep stores a lead if it is the newest one of its group.
func (g *Gossip) keep(lead Lead) {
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

// notify calls OnChange outside of memberlist's callbacks, which must not block.
func (g *Gossip) notify(ctx context.Context) {
	defer g.done.Done()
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

func (g *Gossip) rejoin(ctx context.Context) {
	defer g.done.Done()
	ticker := time.NewTicker(rejoinInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ctx.Done():
			return
		case <-g.learned:
		case <-ticker.C:
		}

		if addrs := g.toCall(); len(addrs) > 0 {
			if err := g.Join(addrs); err != nil {
				g.cfg.Logger.DebugContext(ctx, "known nodes do not answer", "error", err)
			}
		}
	}
}

// toCall returns the addresses of known nodes that are not alive. If there are any, or if no node is known, the
// addresses of Config.Join come first.
func (g *Gossip) toCall() []string {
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

func (g *Gossip) update(n *memberlist.Node, alive bool) {
	var meta Meta
	if err := json.Unmarshal(n.Meta, &meta); err != nil {
		g.cfg.Logger.Warn("node sends unreadable data", "peer", n.Name, "error", err)
		return
	}

	g.mu.Lock()
	old, ok := g.members[n.Name]
	m := Member{NodeID: n.Name, Gossip: n.Address(), Meta: meta, Alive: alive, Since: old.Since}
	if !ok || old.Alive != alive {
		m.Since = time.Now()
	}

	g.members[n.Name] = m
	if m.Alive && (m.Meta.Full || m.Meta.Low) {
		g.full.Add(1)
	}
	if old.Alive && (old.Meta.Full || old.Meta.Low) {
		g.full.Add(-1)
	}
	if key, complete := g.cfg.KeyOf(n.Name); key == "" && complete && !alive {
		delete(g.members, n.Name) // it never became a member
	}
	g.mu.Unlock()

	select {
	case g.changed <- struct{}{}:
	default: // a notification is already waiting
	}
}

// events receives memberlist's view of the nodes.
type events Gossip

func (e *events) NotifyJoin(n *memberlist.Node)   { (*Gossip)(e).update(n, true) }
func (e *events) NotifyUpdate(n *memberlist.Node) { (*Gossip)(e).update(n, true) }
func (e *events) NotifyLeave(n *memberlist.Node)  { (*Gossip)(e).update(n, false) }

// guard rejects nodes of other clusters, and nodes that use the id of another one.
type guard Gossip

func (a *guard) NotifyAlive(n *memberlist.Node) error {
	var meta Meta
	if err := json.Unmarshal(n.Meta, &meta); err != nil {
		return fmt.Errorf("node %s: unreadable data: %w", n.Name, err)
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if mine := a.meta.ClusterID; mine != "" && meta.ClusterID != "" && meta.ClusterID != mine {
		return fmt.Errorf("node %s belongs to cluster %s, this one to %s", n.Name, meta.ClusterID, mine)
	}
	if err := (*Gossip)(a).check(n, &meta); err != nil {
		return fmt.Errorf("node %.64q at %s: %w", n.Name, n.Address(), err)
	}
	return nil
}

// NotifyMerge implements memberlist.MergeDelegate. When two nodes join each other, each gets the list of all nodes that
// the other one knows.
func (a *guard) NotifyMerge(nodes []*memberlist.Node) error {
	a.mu.Lock()
	mine := a.meta.ClusterID
	a.mu.Unlock()

	var foreign *ForeignError
	for _, n := range nodes {
		var meta Meta
		if err := json.Unmarshal(n.Meta, &meta); err != nil || meta.ClusterID == "" {
			continue // NotifyAlive checks it
		}
		if mine == "" || meta.ClusterID == mine {
			return nil
		}
		foreign = &ForeignError{meta.ClusterID}
	}

	if foreign == nil {
		return nil
	}
	if old := a.foreign.Swap(foreign); old == nil || *old != *foreign {
		a.warnOfCluster(mine, foreign.ClusterID)
	}
	return foreign
}

// delegate provides this node's data and spreads announcements of leaders.
type delegate Gossip

func (d *delegate) NodeMeta(limit int) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()

	meta := d.meta
	meta.Signature = (*Gossip)(d).sign(meta.text(d.cfg.NodeID))
	b, err := json.Marshal(meta)
	if err != nil || len(b) > limit {
		d.cfg.Logger.Error("node data is too long for gossip: shorten the address for other nodes", "bytes", len(b), "limit", limit)
		return nil
	}
	return b
}

func (d *delegate) NotifyMsg(b []byte) {
	var m message
	switch err := json.Unmarshal(b, &m); {
	case err != nil:
	case m.Missed != nil && d.cfg.OnMissed != nil:
		d.cfg.OnMissed(*m.Missed)
	case (*Gossip)(d).learn(m.Lead):
		(*Gossip)(d).spread(m.Lead)
	}
}

func (d *delegate) GetBroadcasts(overhead, limit int) [][]byte {
	return d.queue.GetBroadcasts(overhead, limit)
}

func (d *delegate) LocalState(bool) []byte {
	d.mu.Lock()
	defer d.mu.Unlock()

	leads := make([]Lead, 0, len(d.leads))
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
	var leads []Lead
	if err := json.Unmarshal(b, &leads); err != nil {
		return
	}

	for _, lead := range leads {
		(*Gossip)(d).learn(lead)
	}
}

// announcement is a queued message. A newer one for the same group replaces it.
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

// logWriter writes memberlist's log at debug level, because everything important in it is available from Member.
type logWriter struct{ logger *slog.Logger }

func (w logWriter) Write(b []byte) (int, error) {
	w.logger.Debug("memberlist", "line", string(b))
	return len(b), nil
}

var _ io.Writer = logWriter{}

// resolve returns the IP address of a host, or all interfaces if host is empty. memberlist must get an IP address: if
// it gets a name, it listens on every interface.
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
