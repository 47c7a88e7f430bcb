package serve

import "cmp"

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
