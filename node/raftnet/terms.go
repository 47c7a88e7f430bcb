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

// termsTimeout bounds the wait for the response to a batch of term queries.
const termsTimeout = 10 * time.Second

// maxQueries is the maximum number of queries in a request. It far exceeds the number of groups, and only bounds the
// memory that a forged request can allocate.
const maxQueries = 1 << 17

// ConfirmTerms returns the current term of each queried replica on a peer, in query order. The term is 0 for a replica
// that is not running there. Leaders use it to confirm their leadership before a linearizable read.
//
// The request uses the control connection and bypasses the groups' main loops, so a slow disk does not delay reads. The
// response also carries the peer's wall clock; see PeerTime.
func (n *Net) ConfirmTerms(ctx context.Context, nodeID string, queries []TermQuery) ([]uint64, error) {
	if len(queries) > maxQueries {
		return nil, fmt.Errorf("%w: %d term queries", errTooLarge, len(queries))
	}

	sent := time.Now()
	resp, err := n.sendTermQueries(ctx, nodeID, appendTermQueries(nil, queries))
	n.recordContact(nodeID, err)
	if err != nil {
		return nil, fmt.Errorf("query terms on node %s: %w", nodeID, err)
	}

	rtt := time.Since(sent)
	at, terms, err := decodeTerms(resp)
	if err != nil {
		return nil, err
	}
	if len(terms) != len(queries) {
		return nil, fmt.Errorf("%w: got %d terms for %d queries", wire.ErrCorrupt, len(terms), len(queries))
	}

	n.recordClock(nodeID, clockReading{wall: at, at: sent.Add(rtt / 2)}, rtt)
	return terms, nil
}

// A clock sample can be off by half its round-trip time. recordClock uses these thresholds to prefer accurate samples.
const (
	fastRoundTrip   = 100 * time.Millisecond
	slowRoundTrip   = 400 * time.Millisecond
	clockReadingTTL = 15 * time.Second
)

// recordClock stores a sample of a peer's clock if it is accurate enough. If rtt is below fastRoundTrip, the sample is
// always stored. If it is above slowRoundTrip, the sample is dropped. Between the two, which is normal across regions, it is
// stored only if the previous sample is stale or the peer's clock has jumped.
func (n *Net) recordClock(nodeID string, r clockReading, rtt time.Duration) {
	n.mu.Lock()
	defer n.mu.Unlock()

	last := n.clocks[nodeID]
	elapsed := r.at.Sub(last.at)
	stepped := (r.wall.Sub(last.wall) - elapsed).Abs() > slowRoundTrip
	outdated := elapsed > clockReadingTTL || stepped
	if rtt < fastRoundTrip || (rtt < slowRoundTrip && outdated) {
		n.clocks[nodeID] = r
	}
}

func (n *Net) sendTermQueries(ctx context.Context, nodeID string, req []byte) ([]byte, error) {
	p, err := n.peer(nodeID)
	if err != nil {
		return nil, err
	}

	c, err := p.send(controlConn, &frame{kind: kindTerms, from: n.cfg.NodeID, body: req})
	if err != nil {
		return nil, err
	}

	resp, err := c.wait(termsTimeout, ctx.Done(), n.ctx.Done())
	if err != nil && ctx.Err() != nil {
		err = ctx.Err()
	}
	return resp, err
}

// serveTerms is the server side of ConfirmTerms.
func (n *Net) serveTerms(req []byte) ([]byte, error) {
	queries, err := decodeTermQueries(req)
	if err != nil {
		return nil, err
	}

	terms := make([]uint64, len(queries))
	for i, q := range queries {
		if g, err := n.localReplica(q.Group, q.Replica); err == nil {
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
	const minQueryBytes = 2 // group and length of the replica id
	count := d.Count(minQueryBytes)
	if count > maxQueries {
		return nil, fmt.Errorf("%w: %d term queries in a request", wire.ErrCorrupt, count)
	}

	queries := make([]TermQuery, count)
	for i := range queries {
		queries[i] = TermQuery{Group: d.Uint32(), Replica: d.Text()}
	}
	return queries, d.Finish("term queries")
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
	return at, terms, d.Finish("terms")
}
