package question

import (
	"cmp"
	"context"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// maxListed is the number of events and of anonymous ids in an answer.
const maxListed = 1000

// timeline keeps the events of one person.
type timeline struct {
	id           string
	people       *people
	events       []*pb.ActivityEvent
	anonymousIDs []string
	bytes        int
}

// Person implements GetPerson.
func (a *Asker) Person(ctx context.Context, p *project.Project, q *pb.ActivityPersonRequest) (*pb.ActivityPerson, error) {
	var c check.Fields
	c.Add(CheckID(q.Id))
	size, err := serve.PageSize(cmp.Or(q.PageSize, maxListed))
	c.Add(err)
	skipped, err := strconv.ParseUint(cmp.Or(q.PageToken, "0"), 10, 31)
	if err != nil {
		c.Failf("page_token is not the next_page_token of an answer")
	}
	t := &timeline{id: q.Id, people: newPeople()}
	s := &scan{Asker: a, Range: RangeOf(&c, q.From, q.To), project: p, columns: event.All, includesBots: true, people: t.people, consumer: t, person: q.Id}
	if c.Err != nil {
		return nil, c.Err
	}
	if err := a.inTurn(ctx, s.run); err != nil {
		return nil, err
	}
	return t.page(int(skipped), size), nil
}

// CheckID returns an error unless a text could be the id of a person. Events may have any characters in their ids.
func CheckID(id string) error {
	if id == "" || len(id) > serve.MaxField {
		return serve.Invalidf("id must have 1 to %d bytes", serve.MaxField)
	}
	return nil
}

func (t *timeline) add(e *event.Event, _ bool) {
	if t.people.idOf(e) == t.id {
		own := e.Clone()
		t.events = append(t.events, own.Message())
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

func (t *timeline) page(skipped, size int) *pb.ActivityPerson {
	slices.Sort(t.anonymousIDs)
	slices.SortFunc(t.events, func(a, b *pb.ActivityEvent) int {
		return cmp.Or(a.Time.AsTime().Compare(b.Time.AsTime()), strings.Compare(a.MessageId, b.MessageId))
	})
	t.numberSessions()
	r, bytes := &pb.ActivityPerson{AnonymousIds: t.anonymousIDs[:min(len(t.anonymousIDs), maxListed)]}, 0
	for _, e := range t.events[min(skipped, len(t.events)):] {
		if len(r.Events) == size || bytes >= serve.MaxPageBytes {
			r.NextPageToken = strconv.Itoa(skipped + len(r.Events))
			break
		}
		r.Events = append(r.Events, e)
		bytes += proto.Size(e)
	}
	return r
}

func (t *timeline) numberSessions() {
	previous, sessions := make(map[string]*pb.ActivityEvent), uint32(0) // by device
	for _, e := range t.events {
		device := cmp.Or(e.AnonymousId, e.UserId)
		if before := previous[device]; before != nil && e.Time.AsTime().Sub(before.Time.AsTime()).Milliseconds() <= sessionPause {
			e.Session = before.Session
		} else {
			sessions++
			e.Session = sessions
		}
		previous[device] = e
	}
}
