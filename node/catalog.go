package node

import (
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// WatchCatalog calls f after the local catalog has changed. Calls do not overlap, and changes during a call are coalesced into one
// more call. The returned function stops the calls and waits for one that is in progress.
func (n *Node) WatchCatalog(f func()) (stop func()) {
	return n.watchers.Add(n.ctx, &n.loop, f)
}

// CatalogView returns a consistent view of this node's copy of the catalog. The caller must close it. To read it, wrap it with
// catalog.View and use the functions of package catalog.
func (n *Node) CatalogView() kv.View { return n.catalog.view() }

// SyncCatalog makes everything that CatalogView has returned so far durable.
func (n *Node) SyncCatalog() error { return n.stores.state.Sync() }

// CatalogStatus reports whether the local catalog includes the entry that added this node, and whether the catalog has a leader.
func (n *Node) CatalogStatus() (complete, led bool) {
	if t := n.topology.current(); t != nil {
		_, complete = t.Node(n.ID())
	}

	if g, ok := n.Group(catalogGroup); ok {
		leader, _ := g.Leader()
		led = leader != "" && g.Halted() == nil
	}
	return complete, led
}

// Catalog executes a catalog command and returns its result. Before returning it waits, for at most propagationTimeout, until all live
// nodes have applied the change, so that a new policy, for example, is in force everywhere.
func (n *Node) Catalog(ctx context.Context, call fsm.Call) ([]byte, error) {
	return n.catalog.execute(ctx, call)
}

// AwaitCatalogPropagation waits until all live nodes have applied the catalog's log up to index, for at most propagationTimeout.
func (n *Node) AwaitCatalogPropagation(ctx context.Context, index uint64) {
	n.catalog.awaitPropagation(ctx, index)
}

// propagationTimeout limits how long a catalog change waits for nodes that do not respond.
const propagationTimeout = 2 * time.Second

// catalogClient reads the local copy of the catalog and sends commands to the catalog's leader. It has no mutable state.
type catalogClient struct {
	log            *slog.Logger
	do             doFunc
	withCause      func(group uint32, err error) error
	call           callFunc
	group          groupFunc
	storedView     func() kv.View // reads the state database directly, while the replica is closed
	topology       topologyFunc
	alive          func(nodeID string) bool
	notifyWatchers func(context.Context) error
}

// view implements Node.CatalogView.
func (c *catalogClient) view() kv.View {
	if g, ok := c.group(catalogGroup); ok {
		if view, err := g.View(); err == nil {
			return view
		}
	}
	return c.storedView()
}

// command executes one catalog command and returns its result. The local copy may not include the change yet.
func (c *catalogClient) command(ctx context.Context, call fsm.Call) ([]byte, error) {
	out, err := c.do(ctx, catalogGroup, []fsm.Call{call})
	if err != nil {
		return nil, err
	}

	if err := out.Results[0].Err(); err != nil {
		return nil, err
	}
	return out.Results[0].Body, nil
}

// commandAndWait executes catalog commands and waits until the local copy includes them, because the caller's next decision depends
// on them. A rejected command does not affect the others.
func (c *catalogClient) commandAndWait(ctx context.Context, calls ...fsm.Call) error {
	out, err := c.do(ctx, catalogGroup, calls)
	if err != nil {
		return err
	}

	var rejected []error
	for _, r := range out.Results {
		if err := r.Err(); err != nil {
			rejected = append(rejected, err)
		}
	}

	if len(rejected) == len(calls) {
		return errors.Join(rejected...)
	}

	g, ok := c.group(catalogGroup)
	if !ok {
		return fsm.ErrClosed
	}
	return errors.Join(append(rejected, g.WaitApplied(ctx, out.Index))...)
}

// execute implements Node.Catalog.
func (c *catalogClient) execute(ctx context.Context, call fsm.Call) ([]byte, error) {
	out, err := c.do(ctx, catalogGroup, []fsm.Call{call})
	if err != nil {
		return nil, c.withCause(catalogGroup, err)
	}

	if err := out.Results[0].Err(); err != nil {
		return nil, err
	}

	c.awaitPropagation(ctx, out.Index)
	return out.Results[0].Body, nil
}

// awaitPropagation implements Node.AwaitCatalogPropagation.
func (c *catalogClient) awaitPropagation(ctx context.Context, index uint64) {
	t := c.topology()
	if t == nil {
		return
	}

	ctx, cancel := context.WithTimeout(ctx, propagationTimeout)
	defer cancel()

	request := binary.AppendUvarint(nil, index)
	var calls sync.WaitGroup
	if len(t.Nodes) > 1 {
		// Followers learn of a commit from the next entry, so append a no-op. If that fails, they learn of it after Raft's
		// commit timeout.
		calls.Go(func() { _, _ = c.do(ctx, catalogGroup, []fsm.Call{fsm.Noop()}) })
	}

	for _, node := range t.Nodes {
		if !c.alive(node.ID) {
			continue
		}

		calls.Go(func() {
			if _, err := c.call(ctx, node.ID, callCatalogAt, request); err != nil {
				c.log.Warn("a node has not confirmed a change of the catalog", "peer", node.Name, "error", err)
			}
		})
	}
	calls.Wait()
}

// serveCatalogAt handles callCatalogAt. It returns once the entry is applied and the catalog's watchers have seen it.
func (c *catalogClient) serveCatalogAt(ctx context.Context, request []byte) ([]byte, error) {
	index, used := binary.Uvarint(request)
	g, ok := c.group(catalogGroup)
	if used <= 0 || !ok {
		return nil, errors.New("this node has no copy of the catalog")
	}

	if err := g.WaitApplied(ctx, index); err != nil {
		return nil, err
	}
	return nil, c.notifyWatchers(ctx)
}
