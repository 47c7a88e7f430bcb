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
	// maxSums is the number of tags and domains at which a summary ends its page.
	maxSums = 5000
	// walkedLinks is the number of links that walk reads at a time.
	walkedLinks = 1000
)

// walk passes the links of a search to visit, page by page, while visit returns true and searchTime lasts. It returns the
// token for the rest.
func (s *service) walk(ctx context.Context, q *pb.SearchRequest, visit func([]*pb.Link) bool) (next string, err error) {
	q = proto.CloneOf(q)
	q.PageSize = walkedLinks

	for begun := time.Now(); ; {
		page, err := s.find(ctx, access.Read, q)
		if err != nil {
			return "", err
		}

		q.PageToken = page.NextPageToken
		if !visit(page.Links) || q.PageToken == "" || time.Since(begun) > searchTime {
			return q.PageToken, nil
		}
	}
}

func (s *service) summarize(ctx context.Context, q *pb.SearchRequest) (r *pb.Summary, err error) {
	most := int(cmp.Or(q.PageSize, pb.DefaultMostVisited))
	if most > maxMostVisited {
		return nil, serve.Invalidf("page_size %d: a summary has 1 to %d of the most visited links", most, maxMostVisited)
	}

	r = new(pb.Summary)
	r.NextPageToken, err = s.walk(ctx, q, func(found []*pb.Link) bool {
		r.Add(s.summaryOf(found), most)
		return len(r.Tags)+len(r.Domains) < maxSums
	})

	for _, l := range r.MostVisited {
		l.ShortUrl = s.shortURL(l.Domain, l.ShortCode, originOf(ctx))
	}
	return r, err
}

// summaryOf returns a summary with an entry for each link, for Summary.Add.
func (s *service) summaryOf(found []*pb.Link) *pb.Summary {
	r := &pb.Summary{Links: uint32(len(found))}
	for _, l := range found {
		clicks := uint64(l.Clicks)
		domain := cmp.Or(l.Domain, s.domains.Default().Name)
		r.Clicks += clicks
		r.MostVisited = append(r.MostVisited, &pb.VisitedLink{ShortCode: l.ShortCode, Domain: domain, LongUrl: l.LongUrl, Clicks: l.Clicks})
		r.Domains = append(r.Domains, &pb.Sum{Name: domain, Links: 1, Clicks: clicks})

		for _, tag := range l.Tags {
			r.Tags = append(r.Tags, &pb.Sum{Name: tag, Links: 1, Clicks: clicks})
		}
	}
	return r
}

// warnOfBlocked warns of the caller's links that stop working because they lead to a domain of the service.
func (s *service) warnOfBlocked(ctx context.Context, d *pb.Domain) {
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
