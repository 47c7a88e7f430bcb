package serve

import "cmp"

// MaxPageBytes is the size from which a page of a list gets no more items. gRPC clients accept 4 MiB by default.
const MaxPageBytes = 2 << 20

// ErrPageToken is the answer of a list to a page_token that it cannot have issued.
var ErrPageToken = Invalidf("page_token is not valid: use the next_page_token of the previous page")

// PageSize returns the number of items for the page_size of a request.
func PageSize(asked uint32) (int, error) {
	const usual, most = 100, 1000
	if asked > most {
		return 0, Invalidf("page_size %d: the maximum is %d", asked, most)
	}
	return int(cmp.Or(asked, usual)), nil
}
