package query

import (
	"cmp"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// entryCost is the approximate overhead in bytes of a map entry, excluding its string key.
const entryCost = 80

// interner interns strings, numbering them from 0 in order of first appearance. Its zero value is ready to use.
type interner struct {
	numbers map[string]int32
	texts   []string
	bytes   int
	last    int32
}

func (n *interner) of(text string) int32 {
	if len(n.texts) > 0 && n.texts[n.last] == text { // files are sorted by device, so consecutive calls often pass the same text
		return n.last
	}

	number, known := n.numbers[text]
	if !known {
		if n.numbers == nil {
			n.numbers = make(map[string]int32)
		}
		text = strings.Clone(text) // a substring would keep the whole column in memory
		number = int32(len(n.texts))
		n.numbers[text], n.texts = number, append(n.texts, text)
		n.bytes += entryCost + len(text)
	}

	n.last = number
	return number
}

// people resolves events to people. It assigns an integer to each person in the project, and to each device in the current partition.
type people struct {
	all, devices interner
	// recent caches, for each device, the person that was last resolved for it.
	recent []recentUser
	// owners maps the current partition's anonymous ids to their users.
	owners     map[string]string
	ownerBytes int
}

type recentUser struct {
	person  int32 // or none
	hasUser bool
}

func newPeople() *people { return &people{owners: make(map[string]string)} }

func (p *people) link(anonymousID, userID string) {
	p.owners[anonymousID] = userID
	p.ownerBytes += entryCost + len(anonymousID) + len(userID)
}

func (p *people) endPartition() { *p = people{all: p.all, owners: make(map[string]string)} }

func (p *people) size() int { return p.all.bytes + p.devices.bytes + p.ownerBytes }

// idOf returns the id of an event's person: its user id, or else the user linked to its anonymous id, or else the anonymous id.
func (p *people) idOf(e *event.Event) string { return cmp.Or(p.userOf(e), e.AnonymousID) }

// userOf is like idOf, but returns "" for the event of an anonymous visitor.
func (p *people) userOf(e *event.Event) string {
	if e.UserID != "" {
		return e.UserID
	}
	return p.owners[e.AnonymousID]
}

// deviceOf returns the number of the device of an event.
func (p *people) deviceOf(e *event.Event) int32 {
	device := p.devices.of(e.DeviceID())
	if int(device) == len(p.recent) {
		p.recent = append(p.recent, recentUser{person: none})
	}
	return device
}

// of returns the number of an event's person. Each person is kept in memory until the query ends, so call it only for events that
// contribute to the result.
func (p *people) of(e *event.Event) int32 {
	device := p.deviceOf(e)
	r := &p.recent[device]
	hasUser := e.UserID != ""
	if r.person == none || r.hasUser != hasUser || (hasUser && p.all.texts[r.person] != e.UserID) {
		*r = recentUser{p.all.of(p.idOf(e)), hasUser}
	}
	return r.person
}
