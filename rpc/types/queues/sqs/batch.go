package sqs

import (
	"context"
	"regexp"
	"slices"

	jsonv2 "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
)

const maxEntries = 10

var entryID = regexp.MustCompile(`^[\w-]{1,80}$`)

// entry holds the id that correlates a batch entry with its result.
type entry struct {
	ID string `json:"Id,omitempty"`
}

func (e entry) id() string { return e.ID }

// decodingBatch returns an action that decodes each entry of a batch separately. It passes the valid entries to f, and adds the others
// to the failures in f's result.
func decodingBatch[E, R any](f func(context.Context, *queueRef, []E) (*batchResult[R], error)) action {
	return func(ctx context.Context, body []byte) (any, error) {
		var req struct {
			queueRef
			Entries []jsontext.Value
		}
		if err := decode(body, &req, jsontext.AllowInvalidUTF8(true)); err != nil {
			return nil, err
		}

		ids, err := entryIDs(req.Entries)
		if err != nil {
			return nil, err
		}

		var entries []E
		var failed []failedEntry
		for i, text := range req.Entries {
			var e E
			if err := decode(text, &e); err != nil {
				failed = append(failed, failureOf(ids[i], err))
			} else {
				entries = append(entries, e)
			}
		}

		result, err := f(ctx, &req.queueRef, entries)
		if err != nil {
			return nil, err
		}
		result.Failed = append(result.Failed, failed...)
		return result, nil
	}
}

// entryIDs returns the ids of the entries. As in SQS, a bad id fails the whole batch, because a result could not refer to its entry.
func entryIDs(entries []jsontext.Value) (ids []string, _ error) {
	switch {
	case len(entries) == 0:
		return nil, fail(emptyBatch, "the batch has no entries")
	case len(entries) > maxEntries:
		return nil, fail(tooManyEntries, "the batch has %d entries, the maximum is %d", len(entries), maxEntries)
	}

	for _, text := range entries {
		var e entry
		if jsonv2.Unmarshal(text, &e, jsontext.AllowInvalidUTF8(true)) != nil || !entryID.MatchString(e.ID) {
			return nil, fail(invalidEntryID, "the Id of an entry must have 1 to 80 letters, digits, hyphens and underscores")
		}
		if slices.Contains(ids, e.ID) {
			return nil, fail(entryIDsNotDistinct, "two entries have the Id %s", e.ID)
		}
		ids = append(ids, e.ID)
	}
	return ids, nil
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

func failureOf(id string, err error) failedEntry {
	c := codeOf(err)
	return failedEntry{entry{id}, c.legacy, err.Error(), c.isSenderFault()}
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
		r.Failed = append(r.Failed, failureOf(entries[i].id(), err))
	}
	return r
}
