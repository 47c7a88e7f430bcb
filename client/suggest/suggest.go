// Package suggest provides autocomplete that learns from users' searches. To use it, call client.Client.Suggest.
package suggest

import (
	"context"
	"slices"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The messages of the API. api/proto/holdfast/suggest describes their fields. The methods fill in the Index field.
type (
	// Settings are the settings of an index.
	Settings = pb.SuggestIndex
	// Profile holds the ranking weights for a fraction of the users.
	Profile = pb.SuggestProfile
	// Phrase is a phrase to import.
	Phrase = pb.SuggestPhrase
	// Imported is the result of Import: the number of phrases stored and a list of the rejected phrases.
	Imported = pb.StoredSuggestPhrases
	// Query is what a user has typed or said.
	Query = pb.SuggestQuery
	// Result holds the suggestions for a query, best first.
	Result = pb.Suggestions
	// Suggestion is a single suggested phrase.
	Suggestion = pb.Suggestion
	// Event records that a phrase was searched for, shown, clicked or led to a conversion.
	Event = pb.SuggestEvent
	// Rule is a ban, a pin or a boost.
	Rule = pb.SuggestRule
	// User has a user's categories and searches.
	User = pb.SuggestUser
	// Stats holds the event counts of an index or a phrase.
	Stats = pb.SuggestStats
	// Ticket is a short-lived signed token that lets a browser act as one user.
	Ticket = pb.SuggestTicket
)

// The types of events.
const (
	Searched  = pb.Searched
	Shown     = pb.Shown
	Clicked   = pb.Clicked
	Converted = pb.Converted
)

// The actions of rules.
const (
	Ban   = pb.Ban
	Pin   = pb.Pin
	Boost = pb.Boost
)

// Voice is the value of Query.Input for text from a speech recognizer.
const Voice = pb.Voice

// Index is the API for one index. It is safe for concurrent use.
type Index struct {
	api  pb.SuggestClient
	name string
}

// New is used by package client. Applications call client.Client.Suggest instead.
func New(c *conn.Conn, index string) *Index {
	return &Index{pb.NewSuggestClient(c.Retrying()), index}
}

func (x *Index) indexRequest() *pb.SuggestIndexRequest { return &pb.SuggestIndexRequest{Index: x.name} }

// Put creates the index, or changes the settings that are given. settings may be nil. To empty a list, name it in Clear. If
// Revision is set, the index must have that revision, or the error is a client.ErrConflict.
func (x *Index) Put(ctx context.Context, settings *Settings) (*Settings, error) {
	req := &Settings{}
	proto.Merge(req, settings)
	req.Index = x.name
	return x.api.PutIndex(ctx, req)
}

// Get returns the settings.
func (x *Index) Get(ctx context.Context) (*Settings, error) {
	return x.api.GetIndex(ctx, x.indexRequest())
}

// Delete deletes the index with its phrases, rules and users.
func (x *Index) Delete(ctx context.Context) error {
	_, err := x.api.DeleteIndex(ctx, &pb.DeleteSuggestIndexRequest{Index: x.name})
	return err
}

// DeleteIfRevision is like Delete, but returns client.ErrConflict unless the index has the given revision.
func (x *Index) DeleteIfRevision(ctx context.Context, revision uint32) error {
	_, err := x.api.DeleteIndex(ctx, &pb.DeleteSuggestIndexRequest{Index: x.name, Revision: &revision})
	return err
}

// Complete returns the ten best suggestions for a text.
func (x *Index) Complete(ctx context.Context, text string) ([]*Suggestion, error) {
	resp, err := x.Query(ctx, &Query{Q: text})
	return resp.GetSuggestions(), err
}

// Query is like Complete, but also accepts a user, a limit and alternative transcriptions.
func (x *Index) Query(ctx context.Context, query *Query) (*Result, error) {
	req := &Query{}
	proto.Merge(req, query)
	req.Index = x.name
	return x.api.Complete(ctx, req)
}

// Import adds or replaces any number of phrases, using as many requests as needed. Existing phrases keep their search counts.
// Invalid phrases are skipped and listed in Rejected, but a request with only invalid phrases fails with ErrInvalid. After an
// error, the result counts the phrases that are known to be stored.
func (x *Index) Import(ctx context.Context, phrases ...*Phrase) (*Imported, error) {
	const maxBytes = 1 << 20
	all := &Imported{}
	for done := 0; done < len(phrases); {
		req := &pb.SuggestPhrases{Index: x.name}
		for size := 0; done+len(req.Phrases) < len(phrases) && len(req.Phrases) < pb.MaxBatch && size < maxBytes; {
			next := phrases[done+len(req.Phrases)]
			req.Phrases, size = append(req.Phrases, next), size+proto.Size(next)
		}

		resp, err := x.api.PutPhrases(ctx, req)
		if err != nil {
			return all, err
		}

		for _, rejected := range resp.Rejected {
			rejected.Number += uint32(done)
		}
		all.Stored, all.Rejected, done = all.Stored+resp.Stored, append(all.Rejected, resp.Rejected...), done+len(req.Phrases)
	}

	return all, nil
}

// DeletePhrases deletes phrases, and returns once no live node suggests them. The index can learn them again from searches, unless
// they are banned. Invalid texts are skipped with a warning.
func (x *Index) DeletePhrases(ctx context.Context, texts ...string) error {
	const textsPerCall = 2000
	for chunk := range slices.Chunk(texts, textsPerCall) {
		if _, err := x.api.DeletePhrases(ctx, &pb.DeleteSuggestPhrasesRequest{Index: x.name, Texts: chunk}); err != nil {
			return err
		}
	}
	return nil
}

// Report records up to 10,000 events. Invalid events are skipped with a warning (see
// client.Config.OnWarning), but a call with only invalid events fails with ErrInvalid.
func (x *Index) Report(ctx context.Context, events ...*Event) error {
	// Texts come from visitors, and protobuf cannot encode a request in which any string is not UTF-8.
	req := &pb.SuggestEvents{Index: x.name, Unreadable: make(map[uint32]string)}
	for i, e := range events {
		if !utf8.ValidString(e.GetText()) || !utf8.ValidString(e.GetUser()) {
			req.Unreadable[uint32(i)] = "text and user must be UTF-8"
			e = &Event{}
		}
		req.Events = append(req.Events, e)
	}

	_, err := x.api.Report(ctx, req)
	return err
}

// Stats returns the index's event counts for the last 1 to 90 days. If days is 0, it uses 30.
func (x *Index) Stats(ctx context.Context, days int) (*Stats, error) {
	return x.api.GetStats(ctx, &pb.SuggestStatsRequest{Index: x.name, Days: uint32(days)})
}

// StatsOf returns the total event counts of one phrase.
func (x *Index) StatsOf(ctx context.Context, text string) (*Stats, error) {
	return x.api.GetStats(ctx, &pb.SuggestStatsRequest{Index: x.name, Text: text})
}

// PutRule creates or replaces a rule. It returns once the rule is in effect on all live nodes.
func (x *Index) PutRule(ctx context.Context, rule *Rule) error {
	req := &Rule{}
	proto.Merge(req, rule)
	req.Index = x.name
	_, err := x.api.PutRule(ctx, req)
	return err
}

// Rules returns all rules, sorted by name.
func (x *Index) Rules(ctx context.Context) ([]*Rule, error) {
	resp, err := x.api.ListRules(ctx, x.indexRequest())
	return resp.GetRules(), err
}

// DeleteRule deletes a rule.
func (x *Index) DeleteRule(ctx context.Context, name string) error {
	_, err := x.api.DeleteRule(ctx, &pb.SuggestRuleRequest{Index: x.name, Name: name})
	return err
}

// Prefer replaces the categories that a user prefers.
func (x *Index) Prefer(ctx context.Context, user string, categories ...string) error {
	_, err := x.api.PutUser(ctx, &User{Index: x.name, User: user, Categories: categories})
	return err
}

// User returns a user's categories and recent searches.
func (x *Index) User(ctx context.Context, user string) (*User, error) {
	return x.api.GetUser(ctx, &pb.SuggestUserRequest{Index: x.name, User: user})
}

// DeleteUser deletes a user's categories and searches.
func (x *Index) DeleteUser(ctx context.Context, user string) error {
	_, err := x.api.DeleteUser(ctx, &pb.SuggestUserRequest{Index: x.name, User: user})
	return err
}

// Ticket returns a short-lived signed token with which a browser can get suggestions and report events as one user. A ttl of 0
// means one hour.
func (x *Index) Ticket(ctx context.Context, user string, ttl time.Duration) (*Ticket, error) {
	return x.api.CreateTicket(ctx, &pb.SuggestTicketRequest{Index: x.name, User: user, Ttl: ttl.Seconds()})
}

// ReadOnlyTicket is like Ticket, but the token cannot report events. Use it in URLs.
func (x *Index) ReadOnlyTicket(ctx context.Context, user string, ttl time.Duration) (*Ticket, error) {
	req := &pb.SuggestTicketRequest{Index: x.name, User: user, Ttl: ttl.Seconds(), ReadOnly: true}
	return conn.RequireReadOnly(x.api.CreateTicket(ctx, req))
}
