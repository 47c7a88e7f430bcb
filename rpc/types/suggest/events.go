package suggest

import (
	"context"
	"crypto/sha256"
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/pages"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

var eventTypes = []string{pb.Searched, pb.Shown, pb.Clicked, pb.Converted}

// maxTicketEvents is the maximum number of events in a request that is authenticated with a ticket. Clicks are counted per position for
// the first countedPositions positions of a suggestion list.
const maxTicketEvents, countedPositions = 100, 10

// eventSummary aggregates a request's events by phrase and by user. Its lists preserve order, so that a retry produces the same
// commands.
type eventSummary struct {
	index.Index
	tallies [machine.Partitions][]*state.Tally
	visits  [machine.Partitions][]*state.Visit
	byForm  map[string]*state.Tally
	byUser  map[string]*state.Visit
	// ticketUser is the user of the client's ticket, or "".
	ticketUser string
	now        time.Time
}

// report implements Report. It aggregates the events and sends them to the partitions of their phrases and users.
func (s *service) report(ctx context.Context, x index.Index, req *pb.SuggestEvents) (*pb.SuggestBatchResult, error) {
	limit := pb.MaxBatch
	holder := ticketUser(ctx)
	if holder != "" {
		limit = maxTicketEvents
	}
	if err := admit(ctx, req, "events", len(req.Events), limit); err != nil {
		return nil, err
	}

	sum := &eventSummary{Index: x, ticketUser: holder, now: serve.Now(s.env.Node), byForm: make(map[string]*state.Tally), byUser: make(map[string]*state.Visit)}
	countByType := make(map[string]float64)
	rejected, err := check.Batch(ctx, "events", req.Events, req.Unreadable, func(e *pb.SuggestEvent) error {
		user, err := userFor(ctx, e.User)
		if err != nil {
			return err
		}
		if err := sum.add(e, user); err != nil {
			return err
		}
		countByType[e.Type]++
		return nil
	})
	if err != nil {
		return nil, err
	}

	done, err := s.reserve(ctx, x, sum.maxGrowth())
	if err != nil {
		return nil, err
	}
	defer done()

	// A batch mixes the reports of many requests, so the state machine deduplicates each report by its own id. That also stops a
	// delayed attempt, so the reports need no fencing token, which would keep them out of shared batches.
	serve.MarkDeduplicated(ctx)
	id := requestID(ctx, req)
	items := sum.items(id, s.maxCost())
	err = s.collector.Append(serve.Detach(ctx), items)
	for user := range sum.byUser {
		s.users.invalidate(x.Hash(index.ForUser, user))
	}

	// Without an idempotency key, a retry after a partial failure could count events twice, so report an unknown outcome.
	// A disk-full error keeps its reason, because clients must stop sending.
	if kind := serve.KindOf(err); err != nil && id == "" && len(items) > 1 && kind.Retryable && kind != serve.DiskFull {
		return nil, fmt.Errorf("%w: some events may be counted: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	if err != nil {
		return nil, err
	}

	for eventType, count := range countByType {
		s.events.WithLabelValues(eventType).Add(count)
	}
	return &pb.SuggestBatchResult{Rejected: showRejected(rejected)}, nil
}

// requestID returns an id that is the same for all retries of a request, or "" if the request has no idempotency key.
func requestID(ctx context.Context, req *pb.SuggestEvents) string {
	key := serve.IdempotencyKey(ctx)
	if key == "" {
		return ""
	}
	encoded, _ := proto.MarshalOptions{Deterministic: true}.Marshal(req) // cannot fail: decoding has validated the strings
	return fmt.Sprintf("%x %s", sha256.Sum256(encoded), key)
}

func (sum *eventSummary) add(e *pb.SuggestEvent, user string) error {
	if err := check.OneOf("type", e.Type, eventTypes...); err != nil {
		return err
	}

	text := normal.Sanitize(e.Text)
	form, err := index.Normalize("text", e.Text)
	if err == nil {
		_, err = index.NormalizePhrase("text", text)
	}
	if err != nil {
		return err
	}

	t := sum.tallyOf(form)
	isSearch := e.Type == pb.Searched || e.Type == pb.Clicked
	machine.AddCounts(t.Counts, countsOf(e))
	if isSearch {
		sum.vote(t, text, user)
	}
	if user == "" {
		return nil
	}

	v := sum.visitOf(user)
	v.Clicked = v.Clicked || e.Type == pb.Clicked
	v.Converted = v.Converted || e.Type == pb.Converted

	if isSearch {
		search := &state.Search{Id: index.Hash(t.Hash).Uint64(), Text: text}
		others := slices.DeleteFunc(v.Searches, func(old *state.Search) bool { return old.Id == search.Id })
		v.Searches = append(others[max(len(others)-machine.MaxRecent+1, 0):], search)
	}
	return nil
}

func countsOf(e *pb.SuggestEvent) *state.Counts {
	switch e.Type {
	case pb.Searched:
		return &state.Counts{Searched: 1}
	case pb.Shown:
		return &state.Counts{Shown: 1}
	case pb.Converted:
		return &state.Counts{Converted: 1}
	}

	counts := &state.Counts{Searched: 1, Clicked: 1}
	if e.Position >= 1 && e.Position <= countedPositions {
		counts.Positions = append(make([]uint64, e.Position-1), 1)
	}
	return counts
}

func (sum *eventSummary) tallyOf(form string) *state.Tally {
	if sum.byForm[form] == nil {
		hash := sum.Hash(index.ForPhrase, form)
		sum.byForm[form] = &state.Tally{Normal: form, Hash: hash[:], Counts: &state.Counts{}}
		sum.tallies[hash.Partition()] = append(sum.tallies[hash.Partition()], sum.byForm[form])
	}
	return sum.byForm[form]
}

func (sum *eventSummary) visitOf(user string) *state.Visit {
	if sum.byUser[user] == nil {
		hash := sum.Hash(index.ForUser, user)
		sum.byUser[user] = &state.Visit{Hash: hash[:], Profile: uint32(sum.ProfileOf(user))}
		sum.visits[hash.Partition()] = append(sum.visits[hash.Partition()], sum.byUser[user])
	}
	return sum.byUser[user]
}

// vote counts a user towards the min_users threshold for publishing a phrase. The voter hash differs for each phrase, so the rows
// do not reveal a user's search history.
func (sum *eventSummary) vote(t *state.Tally, text, user string) {
	if t.Text == "" {
		if normal.MayContainPII(t.Normal) {
			return
		}
		t.Text, t.Cost = text, costOf(&state.Phrase{Normal: t.Normal, Text: text})
	}

	voter := sum.Hash(index.ForVoter, string(t.Hash)+user).Uint64()
	if len(t.Voters) < int(sum.Index.Index.GetMinUsers()) && !slices.Contains(t.Voters, voter) {
		t.Voters = append(t.Voters, voter)
	}
}

// maxGrowth estimates how many bytes the events add to the usage of the index if all their phrases and users are new.
func (sum *eventSummary) maxGrowth() int64 {
	const userBytes = 64 // the key and the fields of a user's row, without searches
	learningBytes := machine.UsedBytes(&state.Partition{Learning: 1})

	var bytes int64
	for _, t := range sum.byForm {
		bytes += max(learningBytes, int64(t.Cost))
	}
	for _, v := range sum.byUser {
		bytes += userBytes + int64(v.SizeVT())
	}
	return bytes
}

// group returns the value of Report.Group, or 0 without a ticket. Ticket users are hashed into groups, each with a daily limit on new
// candidate phrases. The groups are reshuffled every day, so that an attacker who exhausts a group's limit does not keep blocking the
// same users.
func (sum *eventSummary) group() uint32 {
	if sum.ticketUser == "" {
		return 0
	}
	hash := sum.Hash(index.ForVoter, fmt.Sprint(sum.now.UnixMilli()/machine.Day, " ", sum.ticketUser))
	return 1 + uint32(hash.Uint64()%machine.Groups)
}

// items returns the reports to append to the index's partitions. id is the result of requestID, and may be empty.
func (sum *eventSummary) items(id string, maxCost int64) (items []pages.Item[*state.Report]) {
	const commandSize = 24 // bytes of overhead per command, excluding the report
	for i := range machine.Partitions {
		tallies := splitIntoCommands(sum.tallies[i])
		visits := splitIntoCommands(sum.visits[i])

		var reports []*state.Report
		for _, part := range tallies {
			reports = append(reports, &state.Report{Tallies: part, MinUsers: sum.Index.Index.GetMinUsers(), MaxCost: maxCost, Group: sum.group()})
		}

		for _, part := range visits {
			reports = append(reports, &state.Report{Visits: part, Experiment: sum.Experiment})
		}

		for number, r := range reports {
			if id != "" {
				hash := sum.Hash(index.ForReport, fmt.Sprint(number, " ", id))
				r.Id = hash[:]
			}
			items = append(items, pages.Item[*state.Report]{Partition: string(sum.Partition(i)), Size: r.SizeVT() + commandSize, Value: r})
		}
	}

	return items
}

func encodeReports(partition string, reports []*state.Report) fsm.Call {
	return index.Call(machine.OpCount, &state.Count{Partition: []byte(partition), Reports: reports})
}
