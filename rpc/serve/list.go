package serve

import (
	"context"
	"encoding/base64"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// ListRequest is the request for a page of the names that begin with a prefix.
type ListRequest interface {
	GetPrefix() string
	GetPageSize() uint32
	GetPageToken() string
}

// afterAll is greater than any text in UTF-8.
const afterAll = "\xff"

// List reads a page of a table whose keys are names in grants, from all shards. query has the numbers of a
// message.Listing. patterns come from tenant.Names. List calls add for each row in the order of the keys, and returns
// the token of the next page. Each shard answers by itself, so a page is no snapshot.
func List[T any, P message.Of[T]](ctx context.Context, n Node, query fsm.Call, q ListRequest, patterns []string, add func(key string, row P)) (next string, _ error) {
	size, err := PageSize(q.GetPageSize())
	if err != nil {
		return "", err
	}

	if err := CheckText("prefix", q.GetPrefix()); err != nil {
		return "", err
	}

	from, err := base64.RawURLEncoding.DecodeString(q.GetPageToken())
	if err != nil || len(from) > MaxField+1 {
		return "", ErrPageToken
	}

	var page message.Listed
	for _, keys := range rangesOf(patterns, max(q.GetPrefix(), string(from)), q.GetPrefix()+afterAll) {
		keys.Limit = size - len(page.Rows)
		part, err := listRange(ctx, n, query, keys)
		if err != nil {
			return "", err
		}

		page.Rows = append(page.Rows, part.Rows...)
		page.More = part.More
		if page.More {
			break
		}
	}

	for _, row := range page.Rows {
		m := P(new(T))
		if err := m.UnmarshalVT([]byte(row.Value)); err != nil {
			return "", err
		}
		add(row.Key, m)
	}

	if !page.More {
		return "", nil
	}
	return base64.RawURLEncoding.EncodeToString([]byte(page.Rows[len(page.Rows)-1].Key + "\x00")), nil
}

// rangesOf returns the keys from lower to upper that match a pattern, as ascending ranges that do not overlap.
func rangesOf(patterns []string, lower, upper string) (ranges []message.Range) {
	if patterns == nil {
		patterns = []string{"*"}
	}

	var allowed []message.Range
	for _, pattern := range patterns {
		if prefix, wild := strings.CutSuffix(pattern, "*"); wild {
			allowed = append(allowed, message.Range{Lower: prefix, Upper: prefix + afterAll})
		} else {
			allowed = append(allowed, message.Range{Lower: pattern, Upper: pattern + "\x00"})
		}
	}

	slices.SortFunc(allowed, func(a, b message.Range) int { return strings.Compare(a.Lower, b.Lower) })
	for _, r := range allowed {
		r.Lower = max(r.Lower, lower)
		r.Upper = min(r.Upper, upper)
		if r.Lower < r.Upper {
			ranges = append(ranges, r)
			lower = r.Upper // the next range may lie within this one
		}
	}

	return ranges
}

// listRange returns the first rows of a range, over all shards. It keeps no more than a page and one answer.
func listRange(ctx context.Context, n Node, query fsm.Call, keys message.Range) (first message.Listed, _ error) {
	query.Body = keys.Append(nil)
	complete := afterAll // up to this key, no shard has left out a row
	err := EachPage(ctx, n, query, func(c fsm.Call) fsm.Call { return c }, func(_ uint32, answer []byte) (fsm.Call, bool, error) {
		var l message.Listed
		if err := l.Decode(answer); err != nil {
			return query, false, err
		}
		if l.More && len(l.Rows) > 0 {
			complete = min(complete, l.Rows[len(l.Rows)-1].Key)
		}

		rows := append(first.Rows, l.Rows...)
		slices.SortFunc(rows, func(a, b message.ListedRow) int { return strings.Compare(a.Key, b.Key) })

		kept := 0
		size := 0
		for kept < min(len(rows), keys.Limit) && rows[kept].Key <= complete && size < MaxPageBytes {
			size += len(rows[kept].Key) + len(rows[kept].Value)
			kept++
		}

		if kept < len(rows) && kept > 0 {
			complete = rows[kept-1].Key
		}

		first = message.Listed{Rows: rows[:kept], More: first.More || l.More || kept < len(rows)}
		return query, false, nil
	})

	return first, err
}
