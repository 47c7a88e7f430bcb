package serve

import (
	"cmp"
	"context"
	"encoding/base64"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// ListRequest is a request for one page of the names that start with a prefix.
type ListRequest interface {
	GetPrefix() string
	GetPageSize() uint32
	GetPageToken() string
}

// maxKeySentinel sorts after every valid UTF-8 string.
const maxKeySentinel = "\xff"

// maxListedKeyBytes is the length of the longest key that List can page through.
const maxListedKeyBytes = 4 << 10

// List reads one page of a table whose keys are resource names, merging the rows of all shards. It calls add for each
// row in key order, and returns the next page token, or "" after the last page.
//
// query must carry the type ID and operation number of a message.ListQuery; List fills in its body. patterns, from tenant.Names,
// restricts the result to the names that the client may see; nil allows all names. Shards are read independently, so a page is not a
// consistent snapshot.
func List[T any, P message.Pointer[T]](ctx context.Context, n Node, query fsm.Call, req ListRequest, patterns []string,
	add func(key string, row P),
) (next string, _ error) {
	size, err := PageSize(req.GetPageSize())
	if err != nil {
		return "", err
	}

	if err := CheckLongText("prefix", req.GetPrefix(), maxListedKeyBytes); err != nil {
		return "", err
	}

	from, err := base64.RawURLEncoding.DecodeString(req.GetPageToken())
	if err != nil {
		return "", ErrPageToken
	}
	if len(from) > maxListedKeyBytes+1 { // a token is the last key of the previous page plus a NUL
		return "", ErrPageToken
	}

	var page message.ListResponse
	for _, keys := range rangesOf(patterns, max(req.GetPrefix(), string(from)), req.GetPrefix()+maxKeySentinel) {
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

// rangesOf returns the keys in [lower, upper) that match one of the patterns, as sorted, disjoint ranges.
func rangesOf(patterns []string, lower, upper string) (ranges []message.ListRequest) {
	if patterns == nil {
		patterns = []string{"*"}
	}

	var allowed []message.ListRequest
	for _, pattern := range patterns {
		if prefix, wild := strings.CutSuffix(pattern, "*"); wild {
			allowed = append(allowed, message.ListRequest{Lower: prefix, Upper: prefix + maxKeySentinel})
		} else {
			allowed = append(allowed, message.ListRequest{Lower: pattern, Upper: pattern + "\x00"})
		}
	}

	slices.SortFunc(allowed, func(a, b message.ListRequest) int { return strings.Compare(a.Lower, b.Lower) })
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

// listRange returns the first rows of a key range across all shards. It merges each shard's response as it arrives, so
// the merge holds at most one page and one response.
func listRange(ctx context.Context, n Node, query fsm.Call, keys message.ListRequest) (merged message.ListResponse, _ error) {
	query.Body = keys.Append(nil)

	// The merged rows are complete up to this key: no row before it was omitted by a shard or by the merge. Returning rows
	// beyond it would leave a gap.
	completeUpTo := maxKeySentinel
	err := EachPage(ctx, n, query, func(c fsm.Call) fsm.Call { return c }, func(_ uint32, body []byte) (fsm.Call, bool, error) {
		var l message.ListResponse
		if err := l.Decode(body); err != nil {
			return query, false, err
		}
		if l.More && len(l.Rows) > 0 {
			completeUpTo = min(completeUpTo, l.Rows[len(l.Rows)-1].Key)
		}

		rows := append(merged.Rows, l.Rows...)
		slices.SortFunc(rows, func(a, b message.ListRow) int { return strings.Compare(a.Key, b.Key) })

		kept := 0
		size := 0
		for kept < min(len(rows), keys.Limit) && rows[kept].Key <= completeUpTo && size < MaxPageBytes {
			size += len(rows[kept].Key) + len(rows[kept].Value)
			kept++
		}

		if kept < len(rows) && kept > 0 {
			completeUpTo = rows[kept-1].Key
		}

		merged = message.ListResponse{Rows: rows[:kept], More: merged.More || l.More || kept < len(rows)}
		return query, false, nil
	})

	return merged, err
}

// MaxPageBytes is the soft size limit of one page of a list response: once a page has reached it, no more items are added. It leaves
// headroom below the 4 MiB that gRPC clients accept by default.
const MaxPageBytes = 2 << 20

// ErrPageToken is returned by a list operation for a page_token that it cannot have issued.
var ErrPageToken = Invalidf("page_token is not valid: use the next_page_token of the previous page")

// PageSize returns the number of items for a request's page_size, where 0 selects the default of 100. It returns an
// Invalid error for more than 1000.
func PageSize(requested uint32) (int, error) {
	const defaultSize, maxSize = 100, 1000
	if requested > maxSize {
		return 0, Invalidf("page_size %d: the maximum is %d", requested, maxSize)
	}
	return int(cmp.Or(requested, defaultSize)), nil
}
