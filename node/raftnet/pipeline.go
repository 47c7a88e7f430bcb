package raftnet

import (
	"errors"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// pipelineDepth is the maximum number of appends in flight to one follower. It lets the next appends travel while the
// follower writes the current one. A deeper pipeline would only queue up behind the follower's disk.
const pipelineDepth = 4

// pipeline implements raft.AppendPipeline: it sends appends without waiting for earlier responses. If an append gets no
// valid response, the pipeline closes without delivering the future, because Raft treats even a failed future as contact
// with the follower.
//
// Raft's replication goroutine calls AppendEntries, and collect runs in a goroutine of its own. They share only channels.
type pipeline struct {
	g         *GroupTransport
	target    raft.ServerID
	slots     chan struct{}          // semaphore with one element per append in flight
	inflight  chan *appendFuture     // appends awaiting a response, in send order
	ready     chan raft.AppendFuture // completed appends, for Raft to consume
	done      chan struct{}          // closed by Close
	closeOnce sync.Once

	lastCommit uint64 // commit index of the previous append; used only by the goroutine that calls AppendEntries
}

// AppendEntriesPipeline implements raft.Transport.
func (g *GroupTransport) AppendEntriesPipeline(id raft.ServerID, _ raft.ServerAddress) (raft.AppendPipeline, error) {
	p := &pipeline{
		g: g, target: id,
		slots: make(chan struct{}, pipelineDepth), inflight: make(chan *appendFuture, pipelineDepth),
		ready: make(chan raft.AppendFuture, pipelineDepth), done: make(chan struct{}),
	}
	if !g.net.spawn(p.collect) { // exits when the pipeline or the Net is closed
		return nil, ErrClosed
	}
	return p, nil
}

// appendFuture implements raft.AppendFuture. It is delivered through Consumer only after the response has arrived, so
// Error never blocks or fails.
type appendFuture struct {
	start time.Time
	req   *raft.AppendEntriesRequest
	resp  *raft.AppendEntriesResponse
	call  *call
}

func (f *appendFuture) Error() error                          { return nil }
func (f *appendFuture) Start() time.Time                      { return f.start }
func (f *appendFuture) Request() *raft.AppendEntriesRequest   { return f.req }
func (f *appendFuture) Response() *raft.AppendEntriesResponse { return f.resp }

// AppendEntries implements raft.AppendPipeline.
func (p *pipeline) AppendEntries(req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	f, err := p.append(req, resp)
	if err != nil {
		p.g.resumeReplication(req.Term, req.PrevLogEntry)
	}
	return f, err
}

func (p *pipeline) append(req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	t := time.NewTimer(appendTimeout)
	defer t.Stop()

	select {
	case p.slots <- struct{}{}:
	case <-p.done:
		return nil, raft.ErrPipelineShutdown
	case <-t.C:
		return nil, errTimeout
	}

	select {
	case <-p.done: // the select above picks at random when several cases are ready
		return nil, raft.ErrPipelineShutdown
	default:
	}

	// Closing the pipeline makes Raft fall back to GroupTransport.append, which can split an oversized request.
	if appendBytes(req) > maxAppendBytes {
		_ = p.Close()
		return nil, errTooLarge
	}

	// Close the pipeline for a backlog too, because only non-pipelined replication sends all missing entries; see catchup.go.
	if p.g.hasBacklog(req) {
		_ = p.Close()
		return nil, errBehind
	}

	f := &appendFuture{start: time.Now(), req: req, resp: resp}
	if inject.On(inject.AckBeforeQuorum) && len(req.Entries) > 0 {
		p.acknowledgeEarly(f)
	}

	var err error
	if f.call, err = p.send(req); err != nil {
		_ = p.Close()
		return nil, err
	}

	p.inflight <- f // never blocks: the channel has capacity for every slot
	return f, nil
}

// acknowledgeEarly implements the injected bug inject.AckBeforeQuorum: it reports success for an append that has not been sent.
func (p *pipeline) acknowledgeEarly(f *appendFuture) {
	select {
	case p.ready <- &appendFuture{start: f.start, req: f.req, resp: &raft.AppendEntriesResponse{Term: f.req.Term, Success: true}}:
	default:
	}

	// Over loopback, the follower would have the entries within microseconds, and hardly any fault would lose one.
	time.Sleep(30 * time.Millisecond)
}

// send enqueues an append for which the caller has acquired the p.slots semaphore.
//
// In an idle group, Raft keeps sending empty appends that repeat the commit index. Such an append is deferred to the send
// queue's next tick, but only if no other append is in flight. Otherwise deferred appends could occupy every slot and delay a real entry.
func (p *pipeline) send(req *raft.AppendEntriesRequest) (*call, error) {
	req = p.g.capCommitIndex(req)
	redundant := len(req.Entries) == 0 && req.LeaderCommitIndex == p.lastCommit
	p.lastCommit = req.LeaderCommitIndex

	deferrable := redundant && len(p.slots) == 1
	return p.g.start(p.target, req, deferrable)
}

// collect waits for the responses in send order and delivers them to Raft. It closes the pipeline on the first failure.
func (p *pipeline) collect() {
	defer func() { _ = p.Close() }()
	for {
		select {
		case <-p.done:
			return
		case <-p.g.net.ctx.Done():
			return
		case f := <-p.inflight:
			body, err := f.call.wait(appendTimeout, p.done, p.g.closed())
			if err == nil {
				err = decodeResponse(body, f.resp)
			}

			if err != nil {
				if !errors.Is(err, ErrClosed) {
					p.g.resumeReplication(f.req.Term, f.req.PrevLogEntry)
				}
				return
			}

			select {
			case p.ready <- f:
				// Raft stops consuming after a rejected append, which would leave its sender blocked waiting for a
				// slot (hashicorp/raft #612).
				if !f.resp.Success {
					p.g.resumeReplication(f.req.Term, f.req.PrevLogEntry)
					return
				}
				<-p.slots
			case <-p.done:
				return
			case <-p.g.net.ctx.Done():
				return
			}
		}
	}
}

// Consumer implements raft.AppendPipeline.
func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.ready }

// Close implements raft.AppendPipeline.
func (p *pipeline) Close() error {
	p.closeOnce.Do(func() { close(p.done) })
	return nil
}
