package query

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

// maxListed is the maximum number of events, and of anonymous ids, in a response.
const maxListed = 1000

// timeline is the consumer that collects the events of one person.
type timeline struct {
	id           string
	people       *people
	events       []*pb.ActivityEvent
	anonymousIDs []string
	bytes        int
}

// Person implements GetPerson.
func (e *Engine) Person(ctx context.Context, p *project.Project, req *pb.ActivityPersonRequest) (*pb.ActivityPerson, error) {
	var c check.Fields
	c.Add(CheckID(req.Id))
	size, err := serve.PageSize(cmp.Or(req.PageSize, maxListed))
	c.Add(err)

	after, err := parseSortKey(req.PageToken)
	c.Add(err)
	wanted := RangeOf(&c, req.From, req.To)
	if c.Err != nil {
		return nil, c.Err
	}

	id, err := e.personOf(ctx, p, req.Id)
	if err != nil {
		return nil, err
	}

	t := &timeline{id: id, people: newPeople()}
	s := &scan{Engine: e, Range: wanted, project: p, columns: event.All, includesBots: true, people: t.people, consumer: t, person: id}
	if err := e.limiter.Run(ctx, queryTimeout, errTooSlow, s.run); err != nil {
		return nil, err
	}
	return t.page(after, size), nil
}

// personOf returns the user who owns an anonymous id, or id itself if there is none.
func (e *Engine) personOf(ctx context.Context, p *project.Project, id string) (string, error) {
	asUser := p.Hash(project.ForUser, id)
	asDevice := p.Hash(project.ForDevice, id)
	req := &state.List{Partition: p.Partitions[p.PartitionOf(id)], Only: [][]byte{asUser[:], asDevice[:]}}

	listed, err := store.Do[state.Listed](ctx, e.store, machine.OpLinks, req)
	if links := listed.GetLinks(); len(links) > 0 && links[0].AnonymousId == id {
		return links[0].UserId, nil
	}
	return id, err
}

// sortKey orders the events of a timeline. Unlike an offset, it remains a valid cursor when older events arrive.
type sortKey struct {
	time int64
	ids  string
}

func sortKeyOf(e *pb.ActivityEvent) sortKey {
	return sortKey{e.Time.AsTime().UnixMilli(), e.MessageId + " " + e.AnonymousId}
}

func (p sortKey) compare(other sortKey) int {
	return cmp.Or(cmp.Compare(p.time, other.time), strings.Compare(p.ids, other.ids))
}

func (p sortKey) token() string { return fmt.Sprintf("%d.%x", p.time, p.ids) }

// parseSortKey parses a page token. An empty token sorts before all events.
func parseSortKey(token string) (p sortKey, _ error) {
	if token == "" {
		return sortKey{time: -1}, nil
	}
	if _, err := fmt.Sscanf(token, "%d.%x", &p.time, &p.ids); err != nil || token != p.token() {
		return p, serve.ErrPageToken
	}
	return p, nil
}

// CheckID returns an error if id cannot be a person's id. Ids may contain any characters.
func CheckID(id string) error {
	if id == "" || len(id) > serve.MaxFieldBytes || !utf8.ValidString(id) {
		return serve.Invalidf("id must have 1 to %d bytes of UTF-8", serve.MaxFieldBytes)
	}
	return nil
}

func (t *timeline) add(e *event.Event, _ bool) {
	if t.people.idOf(e) == t.id {
		own := e.Clone()
		t.events = append(t.events, own.ToProto())
		t.bytes += 512 + own.Size()
	}
}

func (t *timeline) endPartition() {
	for id := range t.people.owners {
		t.anonymousIDs = append(t.anonymousIDs, id)
		t.bytes += len(id) + entryCost
	}
}

func (t *timeline) size() (int, error) { return t.bytes, nil }

func (t *timeline) page(after sortKey, size int) *pb.ActivityPerson {
	slices.Sort(t.anonymousIDs)
	slices.SortFunc(t.events, func(a, b *pb.ActivityEvent) int { return sortKeyOf(a).compare(sortKeyOf(b)) })
	t.numberSessions()

	resp := &pb.ActivityPerson{Id: t.id, AnonymousIds: t.anonymousIDs[:min(len(t.anonymousIDs), maxListed)]}
	bytes := 0
	for _, e := range t.events {
		if sortKeyOf(e).compare(after) <= 0 {
			continue
		}

		if len(resp.Events) == size || bytes >= serve.MaxPageBytes {
			resp.NextPageToken = sortKeyOf(resp.Events[len(resp.Events)-1]).token()
			break
		}

		resp.Events = append(resp.Events, e)
		bytes += proto.Size(e)
	}

	return resp
}

func (t *timeline) numberSessions() {
	previous, sessions := make(map[string]*pb.ActivityEvent), uint32(0) // by device
	for _, e := range t.events {
		device := cmp.Or(e.AnonymousId, e.UserId)
		if before := previous[device]; before != nil && e.Time.AsTime().Sub(before.Time.AsTime()).Milliseconds() <= sessionGapMillis {
			e.Session = before.Session
		} else {
			sessions++
			e.Session = sessions
		}
		previous[device] = e
	}
}
