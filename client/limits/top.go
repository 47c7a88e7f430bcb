package limits

import (
	"context"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// TopQuery selects the denials that Top lists. All fields are optional.
type TopQuery struct {
	// Minutes is the number of whole minutes to include in addition to the current one: 5 by default, at most 60.
	Minutes uint32
	// Policy selects one policy by name or id. Domain selects the limits of one Envoy rate limit domain.
	Policy, Domain string
	// ClientPrefix selects the clients whose name starts with it.
	ClientPrefix string
	// PageSize is 100 by default, and at most 1000.
	PageSize uint32
	// PageToken is the NextPageToken of the previous page.
	PageToken string
}

// TopPage is one page of the clients that were denied most often.
type TopPage struct {
	// Clients is sorted by the sum of Denied and ShadowDenied, highest first.
	Clients []LimitedClient
	// NextPageToken is empty on the last page.
	NextPageToken string
	// TotalDenied and TotalShadowDenied count all denials by the selected policies, regardless of ClientPrefix.
	TotalDenied, TotalShadowDenied uint64
	// MaxError is the most by which any client's denials may be undercounted, including clients that are not listed. 0 means that the
	// counts are exact.
	MaxError uint64
	// Since is the start of the first minute that is included.
	Since time.Time
	// MissingNodes has the names of the nodes that did not respond. Their denials are not included.
	MissingNodes []string
}

// LimitedClient counts how often one policy denied one client.
type LimitedClient struct {
	// Client contains the request values by which the policy groups requests, separated by spaces. An API key is replaced by its hash.
	Client string
	// Policy is the name of the policy.
	Policy string
	// ShadowDenied counts the requests that a shadow policy would have denied.
	Denied, ShadowDenied uint64
}

// Top lists the clients that were denied most often in the last minutes, in the whole cluster. It does not include
// decisions that Async made locally.
func (l *Limits) Top(ctx context.Context, q TopQuery) (TopPage, error) {
	resp, err := pb.NewLimitsClient(l.c.Retrying()).Top(ctx, &pb.LimitTopRequest{
		Minutes: q.Minutes, Policy: q.Policy, Domain: q.Domain, ClientPrefix: q.ClientPrefix, PageSize: q.PageSize, PageToken: q.PageToken,
	})
	if err != nil {
		return TopPage{}, err
	}

	page := TopPage{
		NextPageToken: resp.NextPageToken, TotalDenied: uint64(resp.TotalDenied), TotalShadowDenied: uint64(resp.TotalShadowDenied),
		MaxError: uint64(resp.MaxError), Since: conn.TimeOf(resp.Since), MissingNodes: resp.MissingNodes,
	}

	for _, c := range resp.Clients {
		page.Clients = append(page.Clients, LimitedClient{c.Client, c.Policy, uint64(c.Denied), uint64(c.ShadowDenied)})
	}
	return page, nil
}
