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
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	// maxTextBytes bounds the comparison that ignores case, whose cost grows with the length of the text.
	maxTextBytes  = 128
	maxTokenBytes = 1024
	// searchTime is how long a call looks for more matches before it returns a short page.
	searchTime = 2 * time.Second
)

func (s *service) listUser(ctx context.Context, q *pb.SearchRequest) (*pb.SearchResponse, error) {
	if err := checkUser(q.UserId); err != nil {
		return nil, err
	}
	return s.search(ctx, q)
}

func (s *service) search(ctx context.Context, q *pb.SearchRequest) (*pb.SearchResponse, error) {
	page, err := s.find(ctx, access.Read, q)
	o := originOf(ctx)
	for _, l := range page.GetLinks() {
		s.show(l, o)
	}
	return page, err
}

func (s *service) export(ctx context.Context, q *pb.SearchRequest) (*pb.ExportResponse, error) {
	page, err := s.find(ctx, access.Admin, q)
	if err != nil {
		return nil, err
	}

	r := &pb.ExportResponse{NextPageToken: page.NextPageToken, Total: page.Total}
	for _, l := range page.Links {
		r.Links = append(r.Links, &pb.CreateRequest{
			Alias: l.ShortCode, Domain: l.Domain, LongUrl: l.LongUrl, ExpiresAt: l.ExpiresAt, UserId: l.UserId,
			Title: l.Title, Tags: l.Tags, RedirectStatus: l.RedirectStatus, MaxClicks: l.MaxClicks, Active: l.Active,
			Rules: l.Rules, ForwardQuery: l.ForwardQuery, Utm: l.Utm,
			Imported: &pb.Imported{
				CreatedAt: l.CreatedAt, Clicks: l.Clicks, PasswordHash: l.Private.GetPasswordHash(), TakedownReason: l.TakedownReason,
			},
		})
	}

	return r, nil
}

// find returns a page of the stored links for which the caller has a role.
func (s *service) find(ctx context.Context, role access.Role, q *pb.SearchRequest) (*pb.SearchResponse, error) {
	most, err := serve.PageSize(q.PageSize)
	if err != nil {
		return nil, err
	}

	scan, err := s.scanOf(q)
	if err != nil {
		return nil, err
	}

	scan.Owners = shards.Owners(access.From(ctx), role)
	start := scan.After

	// Links are spread evenly, so twice the share of a shard almost always fills the page in one round.
	scan.Limit = uint32(min(most, 2*most/len(s.node.Topology().Shards)+8))
	r := new(pb.SearchResponse)

	size := 0
	full := func() bool { return len(r.Links) == most || size >= serve.MaxPageBytes }
	for begun := time.Now(); ; {
		pages, total, err := shards.ScanAll(ctx, s.node, scan)
		if err != nil {
			return nil, err
		}
		if counted(q) && (scan.Owners == nil || q.UserId != "") {
			r.Total = &total
		}

		var found []*pb.Link
		found, scan.After = merge(pages)
		for i, l := range found {
			if full() {
				scan.After = links.Position(found[i-1])
				break
			}
			r.Links, size = append(r.Links, l), size+l.SizeVT()
		}

		next := resumeAt(scan, r.Links)
		if next == nil || full() || (time.Since(begun) > searchTime && bytes.Compare(next, start) > 0) {
			r.NextPageToken = base64.RawURLEncoding.EncodeToString(next)
			return r, nil
		}
	}
}

// resumeAt returns the position for the next page. A position contains the code of a link, so a tenant gets that of its
// own last link, or only a time.
func resumeAt(scan *pb.Scan, page []*pb.Link) []byte {
	if scan.Owners == nil || scan.After == nil {
		return scan.After
	}

	at := links.Rewind(scan.After)
	if len(page) > 0 {
		if last := links.Position(page[len(page)-1]); bytes.Compare(last, at) > 0 {
			return last
		}
	}
	return at
}

// merge returns the links that shards have found, in order, up to the position that all of them have reached. That
// position is nil if all have reached their end.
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

// counted reports whether shards keep a count of the links that a request finds.
func counted(q *pb.SearchRequest) bool {
	terms := len(q.Tag) + min(len(q.UserId), 1) + min(len(q.Domain), 1)
	return terms <= 1 && q.Text == "" && q.CreatedAfter == nil && q.CreatedBefore == nil
}

func (s *service) scanOf(q *pb.SearchRequest) (*pb.Scan, error) {
	d, err := s.domains.Named(q.Domain)
	err = cmp.Or(err,
		serve.CheckText("user_id", q.UserId), serve.CheckLongText("text", q.Text, target.MaxBytes), checkTags(&q.Tag),
		checkTime("created_after", q.CreatedAfter), checkTime("created_before", q.CreatedBefore),
	)
	if err != nil {
		return nil, err
	}

	scan := &pb.Scan{UserId: q.UserId, Tags: q.Tag, FromMs: q.CreatedAfter.AsTime().UnixMilli()}
	scan.After, err = base64.RawURLEncoding.Strict().DecodeString(q.PageToken)
	if err != nil || len(scan.After) > maxTokenBytes || (q.PageToken != "" && !links.IsPosition(scan.After)) {
		return nil, serve.ErrPageToken
	}
	if q.Domain != "" {
		scan.Domain = new(domains.Stored(d))
	}
	if q.CreatedBefore != nil {
		scan.ToMs = new(q.CreatedBefore.AsTime().UnixMilli())
	}

	scan.Target, scan.ShortUrl = s.readAsURL(q.Text)
	if len(q.Text) > maxTextBytes {
		if scan.Target == "" {
			return nil, serve.Invalidf("text has %d bytes: use at most %d, or an http or https URL", len(q.Text), maxTextBytes)
		}
		return scan, nil
	}

	for _, r := range q.Text { // state machines have no Unicode tables
		spellings := []rune{r}
		for other := unicode.SimpleFold(r); other != r; other = unicode.SimpleFold(other) {
			spellings = append(spellings, other)
		}
		scan.Text = append(scan.Text, string(spellings))
	}
	return scan, nil
}

// readAsURL reads the text of a search as a URL, which may lack its scheme. It returns the text as stored targets spell
// it, and the link or domain of this service that it names. Either may be missing.
func (s *service) readAsURL(text string) (stored string, own *pb.Address) {
	scheme := ""
	if !strings.Contains(text, "://") {
		scheme = "https://"
	}

	canonical, err := target.Canonical(scheme + text)
	if err != nil {
		return "", nil
	}

	host, _ := target.Host(canonical)
	if scheme == "" || strings.Contains(host, "xn--") { // other words could be misread, such as 2026 as an address
		if stored = canonical[len(scheme):]; !strings.HasSuffix(text, "/") {
			stored = strings.TrimSuffix(stored, "/")
		}
	}

	if d := s.domains.Own(host); d != nil {
		if rest, ok := strings.CutPrefix(canonical, d.BaseUrl+"/"); ok { // the base URL can have a path
			canonical = "/" + rest
		}
		if u, err := url.Parse(canonical); err == nil {
			own = &pb.Address{Domain: domains.Stored(d), Code: strings.Trim(u.Path, "/")}
		}
	}
	return stored, own
}
