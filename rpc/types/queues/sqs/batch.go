package sqs

import (
	"regexp"
	"slices"
)

const maxEntries = 10

var entryID = regexp.MustCompile(`^[\w-]{1,80}$`)

// entry holds the id that correlates a batch entry with its result.
type entry struct {
	ID string `json:"Id,omitempty"`
}

func (e entry) id() string { return e.ID }

func checkBatch[E interface{ id() string }](entries []E) error {
	switch {
	case len(entries) == 0:
		return fail(emptyBatch, "the batch has no entries")
	case len(entries) > maxEntries:
		return fail(tooManyEntries, "the batch has %d entries, the maximum is %d", len(entries), maxEntries)
	}

	for i, e := range entries {
		if !entryID.MatchString(e.id()) {
			return fail(invalidEntryID, "the Id of an entry must have 1 to 80 letters, digits, hyphens and underscores")
		}
		if slices.ContainsFunc(entries[:i], func(earlier E) bool { return earlier.id() == e.id() }) {
			return fail(entryIDsNotDistinct, "two entries have the Id %s", e.id())
		}
	}
	return nil
}

type batchResult[R any] struct {
	Successful []R
	Failed     []failedEntry
}

type failedEntry struct {
	entry
	Code, Message string
	SenderFault   bool
}

// batchResultOf splits the entries of a batch into failed and successful ones, and calls result for each successful entry.
func batchResultOf[E interface{ id() string }, R any](entries []E, errs []error, result func(i int) R) *batchResult[R] {
	// Return empty lists, not null: some SDKs omit a null list from their result, which breaks applications that expect it.
	r := &batchResult[R]{Successful: []R{}, Failed: []failedEntry{}}
	for i, err := range errs {
		if err == nil {
			r.Successful = append(r.Successful, result(i))
			continue
		}
		c := codeOf(err)
		r.Failed = append(r.Failed, failedEntry{entry{entries[i].id()}, c.legacy, err.Error(), c.isSenderFault()})
	}
	return r
}
