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
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// maxListed is the maximum number of events, and of anonymous ids, in a response.
const maxListed = 1000

// timeline is the consumer that collects the events of one person.
type timeline struct {
	id string
	// asUser and asAnonymous say whether id is read as a user id, as an anonymous id, or as both.
	asUser, asAnonymous bool

	people       *people
	events       []*pb.ActivityEvent
	anonymousIDs []string
	bytes        int
}

// Person implements GetPerson.
func (e *Engine) Person(ctx context.Context, p *project.Project, req *pb.ActivityPersonRequest) (*pb.ActivityPerson, error) {
	var c check.Fields
	c.Add(CheckID(req.Id, req.Kind))
	size, err := serve.PageSize(cmp.Or(req.PageSize, maxListed))
	c.Add(err)

	after, err := parseSortKey(req.PageToken)
	c.Add(err)
	wanted := RangeOf(&c, req.From, req.To)
	if c.Err != nil {
		return nil, c.Err
	}

	var linkedUser string
	if req.Kind != pb.UserID {
		if linkedUser, err = e.LinkedUser(ctx, p, req.Id); err != nil {
			return nil, err
		}
	}

	t := &timeline{id: req.Id, asUser: req.Kind != pb.AnonymousID, asAnonymous: req.Kind != pb.UserID, people: newPeople()}
	if err := e.scanPerson(ctx, p, req.Id, wanted, t.people, t); err != nil {
		return nil, err
	}

	resp := t.page(after, size)
	resp.LinkedUserId = linkedUser
	return resp, nil
}

// scanPerson passes c at least the events in a range that have the given id, or an anonymous id that is linked to it.
func (e *Engine) scanPerson(ctx context.Context, p *project.Project, id string, r Range, links *people, c consumer) error {
	s := &scan{Engine: e, Range: r, project: p, columns: event.All, includesBots: true, people: links, consumer: c, person: id}
	return e.limiter.Run(ctx, queryTimeout, errTooSlow, s.run)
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

func compareEvents(a, b *pb.ActivityEvent) int { return sortKeyOf(a).compare(sortKeyOf(b)) }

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

// CheckID validates a person's id and its kind, which may be empty. Ids may contain any characters.
func CheckID(id, kind string) error {
	if kind != "" && kind != pb.UserID && kind != pb.AnonymousID {
		return serve.Invalidf("kind %.64q: use user or anonymous", kind)
	}
	if id == "" || len(id) > serve.MaxFieldBytes || !utf8.ValidString(id) {
		return serve.Invalidf("id must have 1 to %d bytes of UTF-8", serve.MaxFieldBytes)
	}
	return nil
}

func (t *timeline) add(e *event.Event, _ bool) {
	isUsers := t.asUser && t.people.userOf(e) == t.id
	isVisitors := t.asAnonymous && e.UserID == "" && e.AnonymousID == t.id
	if isUsers || isVisitors {
		own := e.Clone()
		t.events = append(t.events, own.ToProto())
		t.bytes += 512 + own.Size()
	}
}

func (t *timeline) endPartition() {
	if !t.asUser {
		return
	}

	for id := range t.people.owners {
		t.anonymousIDs = append(t.anonymousIDs, id)
		t.bytes += len(id) + entryCost
	}
}

func (t *timeline) size() (int, error) { return t.bytes, nil }

func (t *timeline) page(after sortKey, size int) *pb.ActivityPerson {
	slices.Sort(t.anonymousIDs)
	slices.SortFunc(t.events, compareEvents)
	t.numberSessions()

	resp := pageOf(t.events, after, size)
	resp.Id = t.id
	resp.AnonymousIds = t.anonymousIDs[:min(len(t.anonymousIDs), maxListed)]
	return resp
}

// pageOf returns up to size of the sorted events that follow a cursor.
func pageOf(events []*pb.ActivityEvent, after sortKey, size int) *pb.ActivityPerson {
	resp := &pb.ActivityPerson{}
	bytes := 0
	for _, e := range events {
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
