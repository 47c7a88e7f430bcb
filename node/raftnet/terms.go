package raftnet

import (
	"context"
	"encoding/binary"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// TermQuery asks a replica for its current term.
type TermQuery struct {
	Group   uint32
	Replica string
}

// termsTimeout is the maximum time to wait for a response.
const termsTimeout = 10 * time.Second

// maxQueries is the maximum number of queries in a request. It is much higher than the number of groups, and limits the
// memory for forged requests.
const maxQueries = 1 << 17

// ConfirmTerms returns the current terms of replicas on another node, or 0 for replicas that do not exist there. The
// request is sent with the heartbeats and does not pass the main loops of the groups, so that slow disks do not delay
// reads.
func (n *Net) ConfirmTerms(ctx context.Context, nodeID string, queries []TermQuery) ([]uint64, error) {
	if len(queries) > maxQueries {
		return nil, fmt.Errorf("%w: %d term queries", errTooLarge, len(queries))
	}

	sent := time.Now()
	answer, err := n.askTerms(ctx, nodeID, appendTermQueries(nil, queries))
	n.noteAnswer(nodeID, err)
	if err != nil {
		return nil, fmt.Errorf("ask node %s for terms: %w", nodeID, err)
	}

	trip := time.Since(sent)
	at, terms, err := decodeTerms(answer)
	if err != nil {
		return nil, err
	}
	if len(terms) != len(queries) {
		return nil, fmt.Errorf("%w: got %d terms for %d queries", wire.ErrCorrupt, len(terms), len(queries))
	}

	n.keepReading(nodeID, reading{wall: at, at: sent.Add(trip / 2)}, trip)
	return terms, nil
}

// A reading of a clock can be wrong by half of its round trip. One that is slower than fastTrip is only used if there is
// no recent one, as between regions, and one that is slower than slowTrip never.
const (
	fastTrip, slowTrip = 100 * time.Millisecond, 400 * time.Millisecond
	recentReading      = 15 * time.Second
)

func (n *Net) keepReading(nodeID string, r reading, trip time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()

	last := n.clocks[nodeID]
	elapsed := r.at.Sub(last.at)
	wasSet := (r.wall.Sub(last.wall) - elapsed).Abs() > slowTrip
	if trip < fastTrip || (trip < slowTrip && (elapsed > recentReading || wasSet)) {
		n.clocks[nodeID] = r
	}
}

func (n *Net) askTerms(ctx context.Context, nodeID string, question []byte) ([]byte, error) {
	p, err := n.peer(nodeID)
	if err != nil {
		return nil, err
	}

	c, err := p.send(beatConn, &frame{kind: kindTerms, from: n.cfg.NodeID, body: question})
	if err != nil {
		return nil, err
	}

	answer, err := c.wait(termsTimeout, ctx.Done(), n.ctx.Done())
	if err != nil && ctx.Err() != nil {
		err = ctx.Err()
	}
	return answer, err
}

// serveTerms handles a request of ConfirmTerms.
func (n *Net) serveTerms(question []byte) ([]byte, error) {
	queries, err := decodeTermQueries(question)
	if err != nil {
		return nil, err
	}

	terms := make([]uint64, len(queries))
	for i, q := range queries {
		if g, err := n.local(q.Group, q.Replica); err == nil {
			if state := g.state(); state != nil {
				terms[i] = state.CurrentTerm()
			}
		}
	}
	return appendTerms(nil, n.cfg.Clock(), terms), nil
}

func appendTermQueries(dst []byte, queries []TermQuery) []byte {
	dst = binary.AppendUvarint(dst, uint64(len(queries)))
	for _, q := range queries {
		dst = wire.AppendText(binary.AppendUvarint(dst, uint64(q.Group)), q.Replica)
	}
	return dst
}

func decodeTermQueries(b []byte) ([]TermQuery, error) {
	d := wire.NewDecoder(b)
	count := d.Count(2)
	if count > maxQueries {
		return nil, fmt.Errorf("%w: %d term queries in a request", wire.ErrCorrupt, count)
	}

	queries := make([]TermQuery, count)
	for i := range queries {
		queries[i] = TermQuery{Group: d.Uint32(), Replica: d.Text()}
	}
	return queries, d.End("term queries")
}

func appendTerms(dst []byte, now time.Time, terms []uint64) []byte {
	dst = binary.AppendVarint(dst, now.UnixNano())
	dst = binary.AppendUvarint(dst, uint64(len(terms)))
	for _, t := range terms {
		dst = binary.AppendUvarint(dst, t)
	}
	return dst
}

func decodeTerms(b []byte) (time.Time, []uint64, error) {
	d := wire.NewDecoder(b)
	at := time.Unix(0, d.Varint())

	terms := make([]uint64, d.Count(1))
	for i := range terms {
		terms[i] = d.Uvarint()
	}
	return at, terms, d.End("terms")
}
