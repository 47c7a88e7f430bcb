package backup

import (
	"context"
	"encoding/json"
	"errors"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
	format "github.com/holdfastdb/holdfast/storage/backup"
	"github.com/holdfastdb/holdfast/storage/kv"
)

const (
	topic = "backup/cut"
	// pinTTL is how long a pinned view lasts unless it is renewed. It must expire, because it keeps overwritten rows on disk.
	pinTTL    = 2 * time.Minute
	pageBytes = 512 << 10
)

// The steps of the backup protocol. stepRenew and stepRelease apply to all Raft groups of a cut at once, the others to one group.
const stepPause, stepPin, stepRead, stepDone, stepRenew, stepRelease = "pause", "pin", "read", "done", "renew", "release"

var errNoPin = errors.New("the node has restarted, or the backup made no progress for two minutes")

// The messages between nodes.
type (
	request struct {
		Cut, Step string
		Group     uint32
		From      []byte
	}
	leader struct {
		Node      string
		Encrypted bool
	}
	pinned struct {
		Index, Term uint64
		Time        int64
		Restoring   bool
		Slots       fsm.SlotRange // see fsm.SplitState.Slots
		Level       int           // only for the catalog
	}
)

func (req request) encode() []byte {
	b, _ := json.Marshal(req) // cannot fail for these fields
	return b
}

// pins tracks the views that this node has pinned for all cuts in progress.
type pins struct {
	ctx  context.Context
	node Node
	wg   sync.WaitGroup

	mu      sync.Mutex
	byGroup map[uint32]map[string]*pin
}

// pin is the state of one group in one cut.
type pin struct {
	ctx    context.Context
	cancel context.CancelFunc
	expiry *time.Timer
	pause  Pause
	sem    chan struct{} // guards view; a channel, so that waiters can give up when ctx is done
	view   kv.View
}

func newPins(ctx context.Context, n Node) *pins {
	p := &pins{ctx: ctx, node: n, byGroup: make(map[uint32]map[string]*pin)}
	n.HandleLeader(topic, p.handleLeader)
	n.HandleGather(topic, p.handleStep)
	return p
}

// wait blocks until all views are closed. p.ctx must already be cancelled.
func (p *pins) wait() {
	p.mu.Lock()
	p.byGroup = nil
	p.mu.Unlock()
	p.wg.Wait()
}

// handleLeader handles the coordinator's leader lookup. It returns this node's ID and whether the node encrypts data at rest.
func (p *pins) handleLeader(ctx context.Context, group uint32, _ []byte) ([]byte, error) {
	r, ok := p.node.Replica(group)
	if !ok {
		return nil, fsm.ErrNotLeader
	}

	if _, _, err := r.Query(ctx, nil); err != nil { // proves that the group has a quorum
		return nil, err
	}

	_, encrypted := p.node.EncryptionKey()
	return json.Marshal(leader{Node: p.node.ID(), Encrypted: encrypted})
}

func (p *pins) handleStep(body []byte) ([]byte, error) {
	var req request
	if err := json.Unmarshal(body, &req); err != nil {
		return nil, err
	}

	switch req.Step {
	case stepPause:
		return nil, p.add(req)
	case stepRenew:
		p.each(req.Cut, func(groupPin *pin) { groupPin.expiry.Reset(pinTTL) })
		return nil, nil
	case stepRelease:
		p.each(req.Cut, func(groupPin *pin) { groupPin.cancel() })
		return nil, nil
	}

	p.mu.Lock()
	groupPin := p.byGroup[req.Group][req.Cut]
	p.mu.Unlock()

	if groupPin == nil {
		return nil, errNoPin
	}

	select {
	case groupPin.sem <- struct{}{}:
		defer func() { <-groupPin.sem }()
	case <-groupPin.ctx.Done():
		return nil, errNoPin
	}

	switch {
	case req.Step == stepPin && groupPin.view == nil:
		return groupPin.take(req.Group)
	case req.Step == stepRead && groupPin.view != nil:
		return groupPin.read(req.From)
	case req.Step == stepDone:
		groupPin.cancel()
		return nil, nil
	}

	return nil, errors.New("unexpected step of a backup")
}

func (p *pins) each(cut string, f func(*pin)) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, cuts := range p.byGroup {
		if groupPin := cuts[cut]; groupPin != nil {
			f(groupPin)
		}
	}
}

// add pauses a group and registers a pin for it. The pin expires after stepTimeout unless stepPin follows. add is idempotent.
func (p *pins) add(req request) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	switch cuts := p.byGroup[req.Group]; {
	case p.ctx.Err() != nil:
		return fsm.ErrClosed
	case cuts[req.Cut] != nil:
		return nil
	case len(cuts) >= maxBackups:
		return errTooManyBackups
	case cuts == nil:
		p.byGroup[req.Group] = make(map[string]*pin)
	}

	pause, err := p.node.Pause(req.Group)
	if err != nil {
		return err
	}

	groupPin := &pin{pause: pause, sem: make(chan struct{}, 1)}
	groupPin.ctx, groupPin.cancel = context.WithCancel(p.ctx)
	groupPin.expiry = time.AfterFunc(stepTimeout, groupPin.cancel)
	p.byGroup[req.Group][req.Cut] = groupPin

	// Clean up once the pin is released or expires.
	p.wg.Go(func() {
		<-groupPin.ctx.Done()
		pause.End()

		p.mu.Lock()
		delete(p.byGroup[req.Group], req.Cut)
		p.mu.Unlock()

		groupPin.sem <- struct{}{}
		groupPin.expiry.Stop()
		if groupPin.view != nil {
			_ = groupPin.view.Close() // the view is read-only, so an error loses nothing
		}
	})

	return nil
}

// take pins the group's view and returns an encoded description of it for the backup header.
func (p *pin) take(group uint32) (_ []byte, err error) {
	if p.view, err = p.pause.Pin(p.ctx); err != nil {
		return nil, err
	}

	p.expiry.Reset(pinTTL)
	applied, err := fsm.ReadApplied(p.view)
	if err != nil {
		return nil, err
	}

	restore, err := fsm.ReadRestore(p.view)
	if err != nil {
		return nil, err
	}

	resp := pinned{Index: applied.Index, Term: applied.Term, Time: int64(applied.Time), Restoring: restore.Phase != fsm.Idle, Slots: applied.LastSplit.Slots()}
	if group == serve.CatalogGroup {
		t, _, err := catalog.ReadTopology(catalog.View(p.view), nil)
		if err != nil {
			return nil, err
		}
		resp.Level = t.Level()
	}
	return json.Marshal(resp)
}

// read returns about pageBytes of encoded rows, starting at the key from.
func (p *pin) read(from []byte) (rows []byte, err error) {
	err = fsm.ScanBackup(p.view, from, func(key, value []byte) bool {
		rows = format.AppendRow(rows, key, value)
		return len(rows) < pageBytes
	})
	return rows, err
}
