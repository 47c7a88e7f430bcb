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
	// topicTop is the topic of the node-to-node request that collects each node's denials.
	topicTop          = "limits/top"
	defaultTopMinutes = 5
	millisPerMinute   = 60_000
)

// topCursor is the content of a page token.
type topCursor struct {
	Minute int64    // Unix minute at which the first page was read
	After  *top.Row // last row of the previous page
}

// minute returns the current time in minutes since the Unix epoch.
func (l *service) minute() int64 { return int64(l.now()) / millisPerMinute }

// Top implements the service.
func (l *service) Top(ctx context.Context, req *pb.LimitTopRequest) (*pb.LimitTopResponse, error) {
	query, after, err := l.topQuery(req)
	if err != nil {
		return nil, err
	}

	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	all, missing, err := l.gatherTop(ctx, query)
	if err != nil {
		return nil, err
	}

	all = l.ownDenials(namesOf(ctx, access.Read), all)
	resp := &pb.LimitTopResponse{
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
		resp.NextPageToken = base64.RawURLEncoding.EncodeToString(token)
	}

	for _, row := range rows {
		resp.Clients = append(resp.Clients, &pb.LimitedClient{
			Client: row.Client, Policy: row.Policy, Denied: float64(row.Denied), ShadowDenied: float64(row.Shadow),
		})
	}
	return resp, nil
}

// topQuery validates req and converts it to a query. after is the last row of the previous page, or nil for the first page.
func (l *service) topQuery(req *pb.LimitTopRequest) (query top.Query, after *top.Row, err error) {
	if req.Minutes > top.Minutes {
		return query, nil, serve.Invalidf("minutes must be 1 to %d", top.Minutes)
	}

	err = errors.Join(serve.CheckText("policy", req.Policy), serve.CheckText("domain", req.Domain), serve.CheckText("client_prefix", req.ClientPrefix))
	if err != nil {
		return query, nil, err
	}

	now := l.minute()
	cursor := topCursor{Minute: now}

	if req.PageToken != "" {
		token, err := base64.RawURLEncoding.DecodeString(req.PageToken)
		if err != nil || json.Unmarshal(token, &cursor) != nil || cursor.After == nil || cursor.Minute < now-top.Minutes || cursor.Minute > now+top.Minutes {
			return query, nil, serve.Invalidf("page_token is not a next_page_token of a recent response")
		}
	}

	query = top.Query{
		First: max(cursor.Minute-int64(cmp.Or(req.Minutes, defaultTopMinutes)), now-top.Minutes), Last: cursor.Minute,
		Limit: top.Limit{Policy: req.Policy, Domain: req.Domain}, Prefix: req.ClientPrefix,
	}

	if number, ok := catalog.ParsePolicyID(req.Policy); ok {
		if p := l.resolver.Policy(number); p != nil {
			query.Policy = p.Name
		}
	}
	return query, cursor.After, nil
}

// gatherTop returns the sum of the reports of all nodes, and the names of the nodes that did not respond.
func (l *service) gatherTop(ctx context.Context, query top.Query) (all top.Report, missing []string, err error) {
	request, err := json.Marshal(query)
	if err != nil {
		return all, nil, err
	}

	var reports []top.Report
	missing = serve.GatherEach(ctx, l.node, topicTop, request, func(_ string, resp []byte) error {
		var r top.Report
		if err := json.Unmarshal(resp, &r); err != nil {
			return err
		}
		reports = append(reports, r)
		return nil
	})
	return top.Merge(reports), missing, nil
}

// localTop handles the request of gatherTop, and returns the denials of this node.
func (l *service) localTop(request []byte) ([]byte, error) {
	var query top.Query
	if err := json.Unmarshal(request, &query); err != nil {
		return nil, err
	}
	return json.Marshal(l.denials.Report(query))
}
