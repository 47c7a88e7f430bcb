package links

import (
	"cmp"
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
)

const (
	maxMostVisited = 100
	// maxSummaryTagsAndDomains is the number of distinct tags and domains after which a summary returns a partial page.
	maxSummaryTagsAndDomains = 5000
	// walkPageSize is the number of links that walk reads at a time.
	walkPageSize = 1000
)

// walk passes the results of a search to visit, page by page, until visit returns false or searchTimeLimit has passed. It
// returns the page token for the remaining results.
func (s *service) walk(ctx context.Context, req *pb.SearchRequest, visit func([]*pb.Link) bool) (next string, err error) {
	req = proto.CloneOf(req)
	req.PageSize = walkPageSize

	for startTime := time.Now(); ; {
		page, err := s.find(ctx, access.Read, req)
		if err != nil {
			return "", err
		}

		req.PageToken = page.NextPageToken
		if !visit(page.Links) || req.PageToken == "" || time.Since(startTime) > searchTimeLimit {
			return req.PageToken, nil
		}
	}
}

func (s *service) summarize(ctx context.Context, req *pb.SearchRequest) (resp *pb.Summary, err error) {
	numMostVisited := int(cmp.Or(req.PageSize, pb.DefaultMostVisited))
	if numMostVisited > maxMostVisited {
		return nil, serve.Invalidf("page_size %d: a summary has 1 to %d of the most visited links", numMostVisited, maxMostVisited)
	}

	resp = new(pb.Summary)
	resp.NextPageToken, err = s.walk(ctx, req, func(found []*pb.Link) bool {
		resp.Add(s.summaryOf(found), numMostVisited)
		return len(resp.Tags)+len(resp.Domains) < maxSummaryTagsAndDomains
	})

	for _, l := range resp.MostVisited {
		l.ShortUrl = s.shortURL(l.Domain, l.ShortCode, originOf(ctx))
	}
	return resp, err
}

// summaryOf returns an unaggregated summary, with separate entries for each link. Summary.Add aggregates them.
func (s *service) summaryOf(found []*pb.Link) *pb.Summary {
	resp := &pb.Summary{Links: uint32(len(found))}
	for _, l := range found {
		clicks := uint64(l.Clicks)
		domain := cmp.Or(l.Domain, s.domains.Default().Name)
		resp.Clicks += clicks
		resp.MostVisited = append(resp.MostVisited, &pb.VisitedLink{ShortCode: l.ShortCode, Domain: domain, LongUrl: l.LongUrl, Clicks: l.Clicks})
		resp.Domains = append(resp.Domains, &pb.Sum{Name: domain, Links: 1, Clicks: clicks})

		for _, tag := range l.Tags {
			resp.Tags = append(resp.Tags, &pb.Sum{Name: tag, Links: 1, Clicks: clicks})
		}
	}
	return resp
}

// warnAboutBlockedLinks is called when the service starts to serve the domain d. Links with a target in d would now cause a redirect
// loop, so they are blocked. It warns about those blocked links that the client has permission to read.
func (s *service) warnAboutBlockedLinks(ctx context.Context, d *pb.Domain) {
	text := "://" + d.Name
	count := 0
	example := ""
	next, err := s.walk(ctx, &pb.SearchRequest{Text: text[:min(len(text), maxTextBytes)]}, func(found []*pb.Link) bool {
		for _, l := range found {
			if slices.ContainsFunc(targetsOf(l), func(to string) bool { return domains.Serves(d, to) }) {
				count++
				example = l.ShortCode
			}
		}
		return true
	})

	if count > 0 {
		serve.Warnf(ctx, "links that lead to %s now reject their visitors: found %d, such as %.64q; change their targets", d.BaseUrl, count, example)
	}
	if err != nil || next != "" {
		serve.Warnf(ctx, "not all links could be checked: any that lead to %s reject their visitors, so search for that text", d.BaseUrl)
	}
}

// targetsOf returns the target of a link and the targets of its rules.
func targetsOf(l *pb.Link) []string {
	targets := []string{l.LongUrl}
	for _, r := range l.Rules {
		targets = append(targets, r.LongUrl)
	}
	return targets
}
