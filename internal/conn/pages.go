package conn

import "iter"

// Pages iterates over the items of a paginated list, where first is the token of the first page. get fetches one page and returns the next
// token, which is empty after the last page. An error is yielded once and ends the iteration.
func Pages[T any](first string, get func(token string) (items []*T, next string, err error)) iter.Seq2[*T, error] {
	return func(yield func(*T, error) bool) {
		for token := first; ; {
			items, next, err := get(token)
			if err != nil {
				yield(nil, err)
				return
			}

			for _, item := range items {
				if !yield(item, nil) {
					return
				}
			}

			if next == "" {
				return
			}
			token = next
		}
	}
}
