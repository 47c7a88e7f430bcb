package clicks

import (
	"crypto/sha256"
	"encoding/binary"
	"strings"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

const (
	// maxBatchBytes bounds the size of a command, and thus how long it delays other commands.
	maxBatchBytes = 96 << 10
	// groupBytes bounds the encoded size of a click group, excluding its link and referrer. markBytes bounds the encoded size of a
	// visitor hash (see visitorMark).
	groupBytes, markBytes = 80, 3
)

// batch holds the clicks for one command, or for several commands if the shard splits before the batch is sent.
type batch struct {
	slots   fsm.SlotRange // of the shard when the batch was opened
	index   map[groupKey]*group
	groups  []*group
	clicks  int
	bytes   int
	sending bool // the sender has taken the batch, so no more clicks may be added

	done chan struct{}
	err  error // valid when done is closed
}

// groupKey is the key by which clicks are grouped. A batch is for one shard, within which code and id identify a link.
type groupKey struct {
	code   string
	id     uint64
	hour   uint32
	bot    bool
	values [links.Dimensions]string
}

// group aggregates the clicks that have the same groupKey.
type group struct {
	groupKey
	link              *pb.Ref
	clicks, uncounted uint32   // uncounted is the number of clicks that are not yet in Link.Clicks
	marks             []uint32 // hashes of the visitors; see visitorMark
}

func (b *batch) canAdd() bool { return !b.sending && b.bytes < maxBatchBytes }

// add counts a click in its group. key is the secret for hashing visitors; if it is nil, the click does not count towards unique visitors.
func (b *batch) add(c *Click, visitors *visitor.Classifier, key []byte) {
	agent := visitors.Agent(c.UserAgent)
	t := groupKey{code: c.Link.FirstCode, id: c.Link.Id, hour: uint32(max(c.At.Unix(), 0) / 3600), bot: agent.IsBot(), values: [...]string{
		links.Country:  visitors.Country(c.Addr),
		links.Device:   agent.Device,
		links.Browser:  agent.Browser,
		links.System:   agent.System,
		links.Referrer: visitor.Referrer(c.Referrer),
		links.Language: visitor.Language(c.AcceptLanguage),
	}}

	g := b.index[t]
	if g == nil {
		for _, i := range []int{links.Referrer, links.Language} {
			t.values[i] = strings.Clone(t.values[i]) // avoids retaining the whole header, which may be large
		}
		g = &group{groupKey: t, link: c.Link}
		b.index[t] = g
		b.groups = append(b.groups, g)
		b.bytes += groupBytes + c.Link.SizeVT() + len(t.values[links.Referrer])
	}

	b.clicks++
	g.clicks++
	if !c.Admitted {
		g.uncounted++
	}
	if key == nil {
		return
	}

	if m := visitorMark(c, key); len(g.marks) == 0 || g.marks[len(g.marks)-1] != m {
		g.marks = append(g.marks, m)
		b.bytes += markBytes
	}
}

// visitorMark returns a truncated keyed hash of the visitor's address and user agent. Nothing else is stored about a
// visitor's identity. The hash includes the link, so that visitors cannot be tracked across links.
func visitorMark(c *Click, key []byte) uint32 {
	addr := c.Addr.As16()
	b := append(append(make([]byte, 0, 64), key...), addr[:]...)
	b = binary.BigEndian.AppendUint64(b, xxh3.HashStringSeed(c.UserAgent, xxh3.HashString(c.Link.FirstCode)+c.Link.Id))
	sum := sha256.Sum256(b)
	return links.VisitorMark(binary.BigEndian.Uint64(sum[:]))
}

func (g *group) slot() uint16 { return routing.Slot(g.code) }

// recordCommand builds the command that records groups in their shard.
func recordCommand(groups []*group, retentionDays uint32) *pb.RecordClicks {
	req := &pb.RecordClicks{RetentionDays: retentionDays, Links: make([]*pb.LinkClicks, len(groups))}
	for i, g := range groups {
		visit := &pb.Visit{Hour: g.hour, Clicks: g.clicks, Bot: g.bot, Values: g.values[:], Marks: g.marks}
		visits, _ := (&pb.Visits{Visits: []*pb.Visit{visit}}).MarshalVT() // never fails
		req.Links[i] = &pb.LinkClicks{Ref: g.link, Uncounted: g.uncounted, Visits: visits}
	}
	return req
}
