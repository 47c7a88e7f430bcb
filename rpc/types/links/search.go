package links

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"net/url"
	"slices"
	"strings"
	"time"
	"unicode"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	// maxTextBytes bounds the cost of the case-insensitive comparison, which grows with the length of the text.
	maxTextBytes  = 128
	maxTokenBytes = 1024
	// searchTimeLimit is how long a call looks for more matches before it returns a partial page.
	searchTimeLimit = 2 * time.Second
)

func (s *service) listUser(ctx context.Context, req *pb.SearchRequest) (*pb.SearchResponse, error) {
	if err := check.StoredUserID(req.UserId); err != nil {
		return nil, err
	}
	return s.search(ctx, req)
}

func (s *service) search(ctx context.Context, req *pb.SearchRequest) (*pb.SearchResponse, error) {
	page, err := s.find(ctx, access.Read, req)
	o := originOf(ctx)
	for _, l := range page.GetLinks() {
		s.toResponse(l, o)
	}
	return page, err
}

func (s *service) export(ctx context.Context, req *pb.SearchRequest) (*pb.ExportResponse, error) {
	page, err := s.find(ctx, access.Admin, req)
	if err != nil {
		return nil, err
	}

	resp := &pb.ExportResponse{NextPageToken: page.NextPageToken, Total: page.Total}
	for _, l := range page.Links {
		resp.Links = append(resp.Links, &pb.CreateRequest{
			Alias: l.ShortCode, Domain: l.Domain, LongUrl: l.LongUrl, ExpiresAt: l.ExpiresAt, UserId: l.UserId,
			Title: l.Title, Tags: l.Tags, RedirectStatus: l.RedirectStatus, MaxClicks: l.MaxClicks, Active: l.Active,
			Rules: l.Rules, ForwardQuery: l.ForwardQuery, Utm: l.Utm,
			Imported: &pb.Imported{
				CreatedAt: l.CreatedAt, Clicks: l.Clicks, PasswordHash: l.Private.GetPasswordHash(), TakedownReason: l.TakedownReason,
			},
		})
	}

	return resp, nil
}

// find returns one page of the stored links that match the request and for which the client has the role.
func (s *service) find(ctx context.Context, role access.Role, req *pb.SearchRequest) (*pb.SearchResponse, error) {
	pageSize, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	scan, err := s.scanOf(req)
	if err != nil {
		return nil, err
	}

	scan.Owners = shards.OwnerPatterns(access.From(ctx), role)
	startCursor := scan.After

	// Links are spread evenly, so reading twice the average number of results per shard almost always fills the page in one round.
	scan.Limit = uint32(min(pageSize, 2*pageSize/len(s.node.Topology().Shards)+8))
	resp := new(pb.SearchResponse)

	size := 0
	full := func() bool { return len(resp.Links) == pageSize || size >= serve.MaxPageBytes }
	for startTime := time.Now(); ; {
		pages, total, err := shards.ScanAll(ctx, s.node, scan)
		if err != nil {
			return nil, err
		}
		if hasExactTotal(req) && (scan.Owners == nil || req.UserId != "") {
			resp.Total = &total
		}

		var found []*pb.Link
		found, scan.After = merge(pages)
		for i, l := range found {
			if full() {
				scan.After = links.Position(found[i-1])
				break
			}
			resp.Links = append(resp.Links, l)
			size += l.SizeVT()
		}

		// Return a short page when time is up, but only if the cursor has advanced.
		next := nextCursor(scan, resp.Links)
		if next == nil || full() || (time.Since(startTime) > searchTimeLimit && bytes.Compare(next, startCursor) > 0) {
			resp.NextPageToken = base64.RawURLEncoding.EncodeToString(next)
			return resp, nil
		}
	}
}

// nextCursor returns the cursor for the next page. A cursor is a position in the sort order (links.Position) and contains a link's
// code, which must not leak to other tenants.
// A tenant therefore gets the position of its own last link, or a position with only a time.
func nextCursor(scan *pb.Scan, page []*pb.Link) []byte {
	if scan.Owners == nil || scan.After == nil {
		return scan.After
	}

	at := links.PositionAtSameTime(scan.After)
	if len(page) > 0 {
		if last := links.Position(page[len(page)-1]); bytes.Compare(last, at) > 0 {
			return last
		}
	}
	return at
}

// merge merges the results of all shards in order, up to the position that every shard has reached. It also returns that
// position, which is nil if all shards have finished.
func merge(pages []*pb.Scanned) (found []*pb.Link, reached []byte) {
	for _, p := range pages {
		if len(p.StoppedAt) > 0 && (reached == nil || bytes.Compare(p.StoppedAt, reached) < 0) {
			reached = p.StoppedAt
		}
	}

	positions := make(map[*pb.Link][]byte)
	for _, p := range pages {
		for _, l := range p.Links {
			if at := links.Position(l); reached == nil || bytes.Compare(at, reached) <= 0 {
				found = append(found, l)
				positions[l] = at
			}
		}
	}

	slices.SortFunc(found, func(a, b *pb.Link) int { return bytes.Compare(positions[a], positions[b]) })
	return found, reached
}

// hasExactTotal reports whether shards maintain a count of the links that match the request.
func hasExactTotal(req *pb.SearchRequest) bool {
	terms := len(req.Tag) + min(len(req.UserId), 1) + min(len(req.Domain), 1)
	return terms <= 1 && req.Text == "" && req.CreatedAfter == nil && req.CreatedBefore == nil
}

// scanOf validates a search request and converts it into a shard query.
func (s *service) scanOf(req *pb.SearchRequest) (*pb.Scan, error) {
	d, err := s.domains.Lookup(req.Domain)
	err = cmp.Or(err,
		serve.CheckText("user_id", req.UserId), serve.CheckLongText("text", req.Text, target.MaxBytes), checkTags(&req.Tag),
		checkTime("created_after", req.CreatedAfter), checkTime("created_before", req.CreatedBefore),
	)
	if err != nil {
		return nil, err
	}

	scan := &pb.Scan{UserId: req.UserId, Tags: req.Tag, FromMs: req.CreatedAfter.AsTime().UnixMilli()}
	scan.After, err = base64.RawURLEncoding.Strict().DecodeString(req.PageToken)
	if err != nil || len(scan.After) > maxTokenBytes || (req.PageToken != "" && !links.IsPosition(scan.After)) {
		return nil, serve.ErrPageToken
	}
	if req.Domain != "" {
		scan.Domain = new(domains.StoredName(d))
	}
	if req.CreatedBefore != nil {
		scan.ToMs = new(req.CreatedBefore.AsTime().UnixMilli())
	}

	scan.Target, scan.ShortUrl = s.readAsURL(req.Text)
	if len(req.Text) > maxTextBytes {
		if scan.Target == "" {
			return nil, serve.Invalidf("text has %d bytes: use at most %d, or an http or https URL", len(req.Text), maxTextBytes)
		}
		return scan, nil
	}

	for _, r := range req.Text { // fold case here: state machines must not depend on the Unicode version
		caseVariants := []rune{r}
		for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
			caseVariants = append(caseVariants, other)
		}
		scan.Text = append(scan.Text, string(caseVariants))
	}
	return scan, nil
}

// readAsURL interprets search text as a URL with an optional scheme. It returns the text in the canonical form of stored
// targets, and, if the text refers to a link or domain of this service, its address. Either result may be empty.
func (s *service) readAsURL(text string) (targetText string, shortURL *pb.Address) {
	scheme := ""
	if !strings.Contains(text, "://") {
		scheme = "https://"
	}

	canonical, err := target.Canonical(scheme + text)
	if err != nil {
		return "", nil
	}

	host, _ := target.Host(canonical)
	if scheme == "" || strings.Contains(host, "xn--") { // a plain word could be misread: 2026 parses as an IP address
		if targetText = canonical[len(scheme):]; !strings.HasSuffix(text, "/") {
			targetText = strings.TrimSuffix(targetText, "/")
		}
	}

	if d := s.domains.Verified(host); d != nil {
		if rest, ok := strings.CutPrefix(canonical, d.BaseUrl+"/"); ok { // the base URL can have a path
			canonical = "/" + rest
		}
		if u, err := url.Parse(canonical); err == nil {
			shortURL = &pb.Address{Domain: domains.StoredName(d), Code: strings.Trim(u.Path, "/")}
		}
	}
	return targetText, shortURL
}
