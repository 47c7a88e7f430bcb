package raftnet

import (
	"errors"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// pipelineDepth is the maximum number of appends without a response. While the follower writes one, the next ones are
// in transit. More would only wait for its disk.
const pipelineDepth = 4

// pipeline sends appends without waiting for the responses to earlier ones. If an append fails, the pipeline ends and
// does not return its future: Raft would treat even a failed future as a sign that the follower is alive.
type pipeline struct {
	g      *GroupTransport
	target raft.ServerID
	slots  chan struct{}          // has a value for each append without a response
	queue  chan *appendFuture     // appends in the order in which they were sent
	ready  chan raft.AppendFuture // appends with their responses
	done   chan struct{}
	once   sync.Once
	commit uint64 // the commit index of the last append; Raft sends them one at a time
}

// AppendEntriesPipeline implements raft.Transport.
func (g *GroupTransport) AppendEntriesPipeline(id raft.ServerID, _ raft.ServerAddress) (raft.AppendPipeline, error) {
	p := &pipeline{
		g: g, target: id,
		slots: make(chan struct{}, pipelineDepth), queue: make(chan *appendFuture, pipelineDepth),
		ready: make(chan raft.AppendFuture, pipelineDepth), done: make(chan struct{}),
	}
	if !g.n.spawn(p.collect) { // ends when Raft calls Close, or when the Net is closed
		return nil, ErrClosed
	}
	return p, nil
}

// appendFuture implements raft.AppendFuture. Raft only gets it after its response has arrived.
type appendFuture struct {
	start   time.Time
	request *raft.AppendEntriesRequest
	answer  *raft.AppendEntriesResponse
	call    *call
}

func (f *appendFuture) Error() error                          { return nil }
func (f *appendFuture) Start() time.Time                      { return f.start }
func (f *appendFuture) Request() *raft.AppendEntriesRequest   { return f.request }
func (f *appendFuture) Response() *raft.AppendEntriesResponse { return f.answer }

// AppendEntries implements raft.AppendPipeline.
func (p *pipeline) AppendEntries(q *raft.AppendEntriesRequest, a *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
	f, err := p.append(q, a)
	if err != nil {
		p.g.retry(q.Term, q.PrevLogEntry)
	}
	return f, err
}

func (p *pipeline) append(q *raft.AppendEntriesRequest, a *raft.AppendEntriesResponse) (raft.AppendFuture, error) {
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
	case <-p.done: // check again, because the select above chooses randomly if both are ready
		return nil, raft.ErrPipelineShutdown
	default:
	}

	if appendBytes(q) > maxPiece { // GroupTransport.append sends it in pieces
		_ = p.Close()
		return nil, errTooLarge
	}

	if p.g.leavesRest(q) {
		_ = p.Close()
		return nil, errBehind
	}

	f := &appendFuture{start: time.Now(), request: q, answer: a}
	var err error
	if f.call, err = p.send(q); err != nil {
		_ = p.Close()
		return nil, err
	}

	p.queue <- f // never blocks, because it has as much room as there are slots
	if inject.On(inject.AckBeforeQuorum) {
		select {
		case p.ready <- &appendFuture{start: f.start, request: q, answer: &raft.AppendEntriesResponse{Term: q.Term, Success: true}}:
		default:
		}
	}
	return f, nil
}

// send starts an append that has a slot. In an idle group, Raft repeats the commit index again and again. Such an append is
// patient, but only if it is alone: several of them could take all slots, and the next entry would wait too.
func (p *pipeline) send(q *raft.AppendEntriesRequest) (*call, error) {
	q = p.g.committed(q)
	repeats := len(q.Entries) == 0 && q.LeaderCommitIndex == p.commit
	p.commit = q.LeaderCommitIndex
	return p.g.start(p.target, q, repeats && len(p.slots) == 1)
}

// collect waits for the responses, in order.
func (p *pipeline) collect() {
	defer func() { _ = p.Close() }()
	for {
		select {
		case <-p.done:
			return
		case <-p.g.n.ctx.Done():
			return
		case f := <-p.queue:
			body, err := f.call.wait(appendTimeout, p.done, p.g.closed())
			if err == nil {
				err = decodeAnswer(body, f.answer)
			}

			if err != nil {
				if !errors.Is(err, ErrClosed) {
					p.g.retry(f.request.Term, f.request.PrevLogEntry)
				}
				return
			}

			select {
			case p.ready <- f:
				if !f.answer.Success { // Raft does not read more responses, so appends that wait for a slot would never end
					p.g.retry(f.request.Term, f.request.PrevLogEntry)
					return
				}
				<-p.slots
			case <-p.done:
				return
			case <-p.g.n.ctx.Done():
				return
			}
		}
	}
}

// Consumer implements raft.AppendPipeline.
func (p *pipeline) Consumer() <-chan raft.AppendFuture { return p.ready }

// Close implements raft.AppendPipeline.
func (p *pipeline) Close() error {
	p.once.Do(func() { close(p.done) })
	return nil
}
