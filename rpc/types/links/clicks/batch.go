package clicks

import (
	"crypto/sha256"
	"encoding/binary"
	"strings"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
)

const (
	// maxBatchBytes bounds the size of a command, and thus how long it delays other commands.
	maxBatchBytes = 96 << 10
	// Upper bounds for the encoding of a group without its link and referrer, and for that of a mark.
	groupBytes, markBytes = 80, 3
)

// batch holds the clicks for one command, or for several if their shard splits.
type batch struct {
	index  map[traits]*group
	groups []*group
	clicks int
	bytes  int
	sealed bool // the sender has taken the batch, so no more clicks may be added

	done chan struct{}
	err  error // valid when done is closed
}

// traits is the key by which clicks are grouped. A batch is for one shard, within which code and id identify a link.
type traits struct {
	code   string
	id     uint64
	hour   uint32
	bot    bool
	values [links.Dimensions]string
}

type group struct {
	traits
	link              *pb.Ref
	clicks, uncounted uint32
	marks             []uint32
}

func newBatch() *batch { return &batch{index: make(map[traits]*group), done: make(chan struct{})} }

func (b *batch) canAdd() bool { return !b.sealed && b.bytes < maxBatchBytes }

func (b *batch) add(c *Click, visitors *visitor.Reader, key []byte) {
	agent := visitors.Agent(c.UserAgent)
	t := traits{code: c.Link.FirstCode, id: c.Link.Id, hour: uint32(max(c.At.Unix(), 0) / 3600), bot: agent.Bot, values: [...]string{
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
			t.values[i] = strings.Clone(t.values[i]) // releases the header, which may be large
		}
		g = &group{traits: t, link: c.Link}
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

	if m := mark(c, key); len(g.marks) == 0 || g.marks[len(g.marks)-1] != m {
		g.marks = append(g.marks, m)
		b.bytes += markBytes
	}
}

// mark returns the truncated keyed hash that is all that is stored about a visitor's identity. The hash includes the
// link, so that visitors cannot be tracked across links.
func mark(c *Click, key []byte) uint32 {
	addr := c.Addr.As16()
	b := append(append(make([]byte, 0, 64), key...), addr[:]...)
	b = binary.BigEndian.AppendUint64(b, xxh3.HashStringSeed(c.UserAgent, xxh3.HashString(c.Link.FirstCode)+c.Link.Id))
	sum := sha256.Sum256(b)
	return links.Mark(binary.BigEndian.Uint64(sum[:]))
}

func (g *group) slot() uint16 { return routing.Slot(g.code) }

func command(groups []*group, retentionDays uint32) *pb.RecordClicks {
	req := &pb.RecordClicks{RetentionDays: retentionDays, Links: make([]*pb.LinkClicks, len(groups))}
	for i, g := range groups {
		visit := &pb.Visit{Hour: g.hour, Clicks: g.clicks, Bot: g.bot, Values: g.values[:], Marks: g.marks}
		visits, _ := (&pb.Visits{Visits: []*pb.Visit{visit}}).MarshalVT() // never fails
		req.Links[i] = &pb.LinkClicks{Ref: g.link, Uncounted: g.uncounted, Visits: visits}
	}
	return req
}
