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
	// pinTTL is how long a pin lasts unless it is renewed. A pin keeps overwritten rows on disk.
	pinTTL    = 2 * time.Minute
	pageBytes = 512 << 10
)

// The steps of taking a cut. The last two apply to all groups of the cut at once.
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
		Slots       fsm.Slots // see fsm.Half.Slots
		Level       int       // only for the catalog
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
	work sync.WaitGroup

	mu      sync.Mutex
	byGroup map[uint32]map[string]*pin
}

// pin is the state of one group in one cut.
type pin struct {
	ctx    context.Context
	end    context.CancelFunc
	expiry *time.Timer
	pause  Pause
	sem    chan struct{} // semaphore for view
	view   kv.View
}

func newPins(ctx context.Context, n Node) *pins {
	p := &pins{ctx: ctx, node: n, byGroup: make(map[uint32]map[string]*pin)}
	n.HandleLeader(topic, p.leader)
	n.HandleGather(topic, p.handleStep)
	return p
}

// wait waits until all views are closed. The context of p must have ended.
func (p *pins) wait() {
	p.mu.Lock()
	p.byGroup = nil
	p.mu.Unlock()
	p.work.Wait()
}

func (p *pins) leader(ctx context.Context, group uint32, _ []byte) ([]byte, error) {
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
		p.each(req.Cut, func(x *pin) { x.expiry.Reset(pinTTL) })
		return nil, nil
	case stepRelease:
		p.each(req.Cut, func(x *pin) { x.end() })
		return nil, nil
	}

	p.mu.Lock()
	x := p.byGroup[req.Group][req.Cut]
	p.mu.Unlock()

	if x == nil {
		return nil, errNoPin
	}

	select {
	case x.sem <- struct{}{}:
		defer func() { <-x.sem }()
	case <-x.ctx.Done():
		return nil, errNoPin
	}

	switch {
	case req.Step == stepPin && x.view == nil:
		return x.take(req.Group)
	case req.Step == stepRead && x.view != nil:
		return x.read(req.From)
	case req.Step == stepDone:
		x.end()
		return nil, nil
	}

	return nil, errors.New("unexpected step of a backup")
}

func (p *pins) each(cut string, f func(*pin)) {
	p.mu.Lock()
	defer p.mu.Unlock()

	for _, cuts := range p.byGroup {
		if x := cuts[cut]; x != nil {
			f(x)
		}
	}
}

func (p *pins) add(req request) error {
	p.mu.Lock()
	defer p.mu.Unlock()

	switch cuts := p.byGroup[req.Group]; {
	case p.ctx.Err() != nil:
		return fsm.ErrClosed
	case cuts[req.Cut] != nil:
		return nil
	case len(cuts) >= maxBackups:
		return errTooMany
	case cuts == nil:
		p.byGroup[req.Group] = make(map[string]*pin)
	}

	pause, err := p.node.Pause(req.Group)
	if err != nil {
		return err
	}

	x := &pin{pause: pause, sem: make(chan struct{}, 1)}
	x.ctx, x.end = context.WithCancel(p.ctx)
	x.expiry = time.AfterFunc(stepTimeout, x.end)
	p.byGroup[req.Group][req.Cut] = x

	p.work.Go(func() {
		<-x.ctx.Done()
		pause.End()

		p.mu.Lock()
		delete(p.byGroup[req.Group], req.Cut)
		p.mu.Unlock()

		x.sem <- struct{}{}
		x.expiry.Stop()
		if x.view != nil {
			_ = x.view.Close() // it has written nothing
		}
	})

	return nil
}

func (x *pin) take(group uint32) (_ []byte, err error) {
	if x.view, err = x.pause.Pin(x.ctx); err != nil {
		return nil, err
	}

	x.expiry.Reset(pinTTL)
	at, err := fsm.ReadApplied(x.view)
	if err != nil {
		return nil, err
	}

	restore, err := fsm.ReadRestore(x.view)
	if err != nil {
		return nil, err
	}

	resp := pinned{Index: at.Index, Term: at.Term, Time: int64(at.Time), Restoring: restore.Phase != fsm.Idle, Slots: at.Half.Slots()}
	if group == serve.CatalogGroup {
		t, _, err := catalog.ReadTopology(catalog.View(x.view), nil)
		if err != nil {
			return nil, err
		}
		resp.Level = t.Level()
	}
	return json.Marshal(resp)
}

func (x *pin) read(from []byte) (rows []byte, err error) {
	err = fsm.ScanBackup(x.view, from, func(key, value []byte) bool {
		rows = format.AppendRow(rows, key, value)
		return len(rows) < pageBytes
	})
	return rows, err
}
