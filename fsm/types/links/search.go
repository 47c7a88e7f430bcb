package links

import (
	"bytes"
	"encoding/hex"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
)

// maxScanned is the total size of the links that one scan examines, in bytes. It bounds both the work and the response.
const maxScanned = 512 << 10

// scan returns one page of matching links. It walks the index of the most selective term and filters by the other
// conditions. If the index or a count is incomplete, it returns no links and sets Backfill, so that the node runs a
// backfill command and retries.
func scan(v *fsm.View, req *pb.Scan) (*pb.Scanned, error) {
	head, err := readHead(v)
	if err != nil || head.Backfill {
		return &pb.Scanned{Backfill: true}, err
	}

	terms := scanTerms(req)
	term, c, err := rarestTerm(v, terms)
	if err != nil {
		return nil, err
	}

	// The total is reported only for a single term, so only then must the count be exact.
	if len(terms) == 1 {
		if err := recount(v, v.Slots(), term, c, maxCountedInScan); err != nil || !isExact(c, v.Slots()) {
			return &pb.Scanned{Backfill: true, Term: []byte(term)}, err
		}
	}

	resp := &pb.Scanned{Total: c.GetLinks()}
	if req.ToMs != nil && *req.ToMs <= 0 {
		return resp, nil
	}

	after := req.After
	if req.ToMs != nil {
		if first := timePosition(fsm.Time(*req.ToMs - 1)); bytes.Compare(first, after) > 0 {
			after = first
		}
	}

	size := 0
	var last *pb.Link
	err = eachLink(v, term, after, func(l *pb.Link) bool {
		if timeOf(l.CreatedAt) < fsm.Time(req.FromMs) {
			return false
		}

		if last != nil && (size >= maxScanned || len(resp.Links) >= int(req.Limit)) {
			resp.StoppedAt = Position(last)
			return false
		}

		size += l.SizeVT()
		last = l
		if !pastRetention(l, v.Now()) && matches(l, req) {
			resp.Links = append(resp.Links, outcome(l, v.Now()).Link)
		}
		return true
	})

	return resp, err
}

// scanTerms returns the index terms that a link must have to match a scan. There is at least one.
func scanTerms(req *pb.Scan) (list []string) {
	if req.UserId != "" {
		list = append(list, userTerm(req.UserId))
	}
	if req.Domain != nil {
		list = append(list, domainTerm(*req.Domain))
	}

	for _, tag := range req.Tags {
		list = append(list, tagTerm(tag))
	}

	if list == nil {
		return []string{allTerm}
	}
	return list
}

// rarestTerm returns the term with the lowest count, and a copy of that count.
func rarestTerm(v *fsm.View, terms []string) (rarest string, lowest *pb.Count, err error) {
	for i, term := range terms {
		c, err := counts.Get(v, term)
		if err != nil {
			return "", nil, err
		}

		if i == 0 || c.GetLinks() < lowest.GetLinks() {
			rarest = term
			lowest = c
		}
	}
	return rarest, lowest, nil
}

// matches reports whether a link passes the owner, domain, tag and text filters of a scan.
func matches(l *pb.Link, req *pb.Scan) bool {
	if (req.UserId != "" && l.UserId != req.UserId) || (req.Domain != nil && l.Domain != *req.Domain) || !pattern.Allows(req.Owners, l.UserId) {
		return false
	}

	for _, tag := range req.Tags {
		if !slices.Contains(l.Tags, tag) {
			return false
		}
	}
	return (len(req.Text) == 0 && req.Target == "" && req.ShortUrl == nil) || matchesText(l, req)
}

// matchesText reports whether the search text is the link's short URL, or occurs in its code, title, tags or targets.
func matchesText(l *pb.Link, req *pb.Scan) bool {
	if a := req.ShortUrl; a != nil && a.Domain == l.Domain && (a.Code == "" || a.Code == l.ShortCode) {
		return true
	}

	hasText := func(text string) bool { return len(req.Text) > 0 && containsFold(text, req.Text) }
	inTarget := func(url string) bool {
		return (req.Target != "" && strings.Contains(url, req.Target)) || hasText(url) || (strings.Contains(url, "%") && hasText(unescape(url)))
	}

	return hasText(l.ShortCode) || hasText(l.Title) || slices.ContainsFunc(l.Tags, hasText) || inTarget(l.LongUrl) ||
		slices.ContainsFunc(l.Rules, func(r *pb.Rule) bool { return inTarget(r.LongUrl) })
}

// unescape decodes percent-encoding. Unlike net/url, it accepts stray percent signs, which target URLs may contain.
func unescape(url string) string {
	text := make([]byte, 0, len(url))
	for i := 0; i < len(url); i++ {
		c := [1]byte{url[i]}
		if url[i] == '%' && i+2 < len(url) {
			n, _ := hex.Decode(c[:], []byte(url[i+1:i+3])) // writes nothing if these are not digits
			i += 2 * n
		}
		text = append(text, c[0])
	}
	return string(text)
}

// containsFold is a case-insensitive substring search. Each element of pattern lists the case variants of one character.
func containsFold(text string, pattern []string) bool {
	for start := range text {
		matched := 0
		for _, r := range text[start:] {
			if !strings.ContainsRune(pattern[matched], r) {
				break
			}
			matched++
			if matched == len(pattern) {
				return true
			}
		}
	}
	return false
}

func findReusable(v *fsm.View, l *pb.Link) (*pb.Outcome, error) { return reusable(v, l) }

// reusable returns the shard's newest link that can be used in place of l, or an empty outcome.
func reusable(r message.Reader, l *pb.Link) (*pb.Outcome, error) {
	out := new(pb.Outcome)
	term := ReuseTerm(l)
	if term == "" {
		return out, nil
	}

	err := eachLink(r, term, nil, func(found *pb.Link) bool {
		if !pastRetention(found, r.Now()) {
			out = outcome(found, r.Now())
		}
		return false
	})
	return out, err
}
