package conn

import "iter"

// Pages yields the items of all pages, beginning with the token first.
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

			if token = next; token == "" {
				return
			}
		}
	}
}
