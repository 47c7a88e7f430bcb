package conn

import "iter"

// Convert applies convert to each item of a list. An error is passed on with the zero value.
func Convert[T, U any](items iter.Seq2[T, error], convert func(T) U) iter.Seq2[U, error] {
	return func(yield func(U, error) bool) {
		for item, err := range items {
			var converted U
			if err == nil {
				converted = convert(item)
			}
			if !yield(converted, err) {
				return
			}
		}
	}
}

// Unpaginated iterates over a list that get returns in one piece.
func Unpaginated[T any](get func() ([]*T, error)) iter.Seq2[*T, error] {
	return Pages("", func(string) ([]*T, string, error) {
		items, err := get()
		return items, "", err
	})
}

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
