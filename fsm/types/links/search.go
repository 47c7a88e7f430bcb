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

// maxScanned is the total size of the links that one scan examines, in bytes. It bounds the work and the answer.
const maxScanned = 512 << 10

func scan(v *fsm.View, q *pb.Scan) (*pb.Scanned, error) {
	head, err := readHead(v)
	if err != nil || head.Backfill {
		return &pb.Scanned{Backfill: true}, err
	}

	terms := conditions(q)
	term, c, err := rarestTerm(v, terms)
	if err != nil {
		return nil, err
	}

	if len(terms) == 1 {
		if err := recount(v, v.Slots(), term, c, maxCountedInScan); err != nil || !exact(c, v.Slots()) {
			return &pb.Scanned{Backfill: true, Term: []byte(term)}, err
		}
	}

	r := &pb.Scanned{Total: c.GetLinks()}
	if q.ToMs != nil && *q.ToMs <= 0 {
		return r, nil
	}

	after := q.After
	if q.ToMs != nil {
		if first := timePosition(fsm.Time(*q.ToMs - 1)); bytes.Compare(first, after) > 0 {
			after = first
		}
	}

	size := 0
	var last *pb.Link
	err = eachLink(v, term, after, func(l *pb.Link) bool {
		if timeOf(l.CreatedAt) < fsm.Time(q.FromMs) {
			return false
		}

		if last != nil && (size >= maxScanned || len(r.Links) >= int(q.Limit)) {
			r.StoppedAt = Position(last)
			return false
		}

		size += l.SizeVT()
		last = l
		if !gone(l, v.Now()) && matches(l, q) {
			r.Links = append(r.Links, outcome(l, v.Now()).Link)
		}
		return true
	})

	return r, err
}

// conditions returns the terms that a scan asks for. There is at least one.
func conditions(q *pb.Scan) (list []string) {
	if q.UserId != "" {
		list = append(list, userTerm(q.UserId))
	}
	if q.Domain != nil {
		list = append(list, domainTerm(*q.Domain))
	}

	for _, tag := range q.Tags {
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

func matches(l *pb.Link, q *pb.Scan) bool {
	if (q.UserId != "" && l.UserId != q.UserId) || (q.Domain != nil && l.Domain != *q.Domain) || !pattern.Allows(q.Owners, l.UserId) {
		return false
	}

	for _, tag := range q.Tags {
		if !slices.Contains(l.Tags, tag) {
			return false
		}
	}
	return (len(q.Text) == 0 && q.Target == "" && q.ShortUrl == nil) || matchesText(l, q)
}

func matchesText(l *pb.Link, q *pb.Scan) bool {
	if a := q.ShortUrl; a != nil && a.Domain == l.Domain && (a.Code == "" || a.Code == l.ShortCode) {
		return true
	}

	has := func(text string) bool { return len(q.Text) > 0 && contains(text, q.Text) }
	inTarget := func(url string) bool {
		return (q.Target != "" && strings.Contains(url, q.Target)) || has(url) || (strings.Contains(url, "%") && has(unescape(url)))
	}

	return has(l.ShortCode) || has(l.Title) || slices.ContainsFunc(l.Tags, has) || inTarget(l.LongUrl) ||
		slices.ContainsFunc(l.Rules, func(r *pb.Rule) bool { return inTarget(r.LongUrl) })
}

// unescape decodes percent-encoding. Unlike net/url, it keeps stray percent signs, which targets may have.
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

// contains reports whether text has a sequence with one character from each element of pattern.
func contains(text string, pattern []string) bool {
	for start := range text {
		matched := 0
		for _, r := range text[start:] {
			if !strings.ContainsRune(pattern[matched], r) {
				break
			}
			if matched++; matched == len(pattern) {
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
		if !gone(found, r.Now()) {
			out = outcome(found, r.Now())
		}
		return false
	})
	return out, err
}
