package limits

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/top"
)

const (
	// topicTop asks a node for its denials.
	topicTop          = "limits/top"
	defaultTopMinutes = 5
	millisPerMinute   = 60_000
)

// topCursor is the content of a page token.
type topCursor struct {
	Minute int64    // when the first page was read
	After  *top.Row // last row of the previous page
}

// minute returns the current minute since 1970.
func (l *service) minute() int64 { return int64(l.now()) / millisPerMinute }

// Top implements the service.
func (l *service) Top(ctx context.Context, q *pb.LimitTopRequest) (*pb.LimitTopResponse, error) {
	query, after, err := l.topQuery(q)
	if err != nil {
		return nil, err
	}

	size, err := serve.PageSize(q.PageSize)
	if err != nil {
		return nil, err
	}

	all, missing, err := l.gatherTop(ctx, query)
	if err != nil {
		return nil, err
	}

	all = l.ownDenials(namesOf(ctx, access.Read), all)
	r := &pb.LimitTopResponse{
		TotalDenied: float64(all.Total.Denied), TotalShadowDenied: float64(all.Total.Shadow), MaxError: float64(all.Error),
		Since: serve.Timestamp(fsm.Time(query.First * millisPerMinute)), MissingNodes: missing,
	}

	rows := all.Rows
	if after != nil {
		rows = slices.DeleteFunc(rows, func(row top.Row) bool { return top.Compare(row, *after) <= 0 })
	}

	if len(rows) > size {
		rows = rows[:size]
		token, err := json.Marshal(topCursor{query.Last, &rows[size-1]})
		if err != nil {
			return nil, err
		}
		r.NextPageToken = base64.RawURLEncoding.EncodeToString(token)
	}

	for _, row := range rows {
		r.Clients = append(r.Clients, &pb.LimitedClient{
			Client: row.Client, Policy: row.Policy, Denied: float64(row.Denied), ShadowDenied: float64(row.Shadow),
		})
	}
	return r, nil
}

// topQuery validates a request. after is nil for the first page.
func (l *service) topQuery(q *pb.LimitTopRequest) (query top.Query, after *top.Row, err error) {
	if q.Minutes > top.Minutes {
		return query, nil, serve.Invalidf("minutes must be 1 to %d", top.Minutes)
	}

	err = errors.Join(serve.CheckText("policy", q.Policy), serve.CheckText("domain", q.Domain), serve.CheckText("client_prefix", q.ClientPrefix))
	if err != nil {
		return query, nil, err
	}

	now := l.minute()
	at := topCursor{Minute: now}

	if q.PageToken != "" {
		token, err := base64.RawURLEncoding.DecodeString(q.PageToken)
		if err != nil || json.Unmarshal(token, &at) != nil || at.After == nil || at.Minute < now-top.Minutes || at.Minute > now+top.Minutes {
			return query, nil, serve.Invalidf("page_token is not a next_page_token of a recent response")
		}
	}

	query = top.Query{
		First: max(at.Minute-int64(cmp.Or(q.Minutes, defaultTopMinutes)), now-top.Minutes), Last: at.Minute,
		Limit: top.Limit{Policy: q.Policy, Domain: q.Domain}, Prefix: q.ClientPrefix,
	}

	if number, ok := catalog.ParsePolicyID(q.Policy); ok {
		if p := l.resolver.Policy(number); p != nil {
			query.Policy = p.Name
		}
	}
	return query, at.After, nil
}

// gatherTop returns the sum of the reports of all nodes, and the names of the nodes that did not respond.
func (l *service) gatherTop(ctx context.Context, q top.Query) (all top.Report, missing []string, err error) {
	t := l.node.Topology()
	if t == nil {
		return all, nil, serve.ErrNoTopology
	}

	request, err := json.Marshal(q)
	if err != nil {
		return all, nil, err
	}

	responses := l.node.Gather(ctx, topicTop, request)
	var reports []top.Report
	for i := range t.Nodes {
		n := &t.Nodes[i]
		var r top.Report
		if json.Unmarshal(responses[n.ID], &r) == nil {
			reports = append(reports, r)
		} else if n.State != catalog.Removed {
			missing = append(missing, cmp.Or(n.Name, n.ID))
		}
	}

	slices.Sort(missing)
	return top.Merge(reports), missing, nil
}

// localTop handles the request of gatherTop, and returns the denials of this node.
func (l *service) localTop(request []byte) ([]byte, error) {
	var q top.Query
	if err := json.Unmarshal(request, &q); err != nil {
		return nil, err
	}
	return json.Marshal(l.denials.Report(q))
}
