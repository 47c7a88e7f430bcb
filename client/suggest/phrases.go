package suggest

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
)

// Input is the way in which a user has entered a query.
type Input string

// The kinds of input.
const (
	Text  Input = "text"
	Voice Input = "voice" // from a speech recognizer; also finds English phrases by their sound
)

// CompleteOptions are the options of [Index.Complete].
type CompleteOptions struct {
	// Limit is the maximum number of suggestions, up to 50. The default is 10.
	Limit int
	// UserID personalizes the result: it adds the user's recent searches, boosts their categories and selects their profile.
	UserID string
	// Input is Text by default.
	Input Input
	// Alternatives are up to eight other transcriptions from a speech recognizer.
	Alternatives []string
	// Explain fills in Suggestion.Why.
	Explain bool
}

// Result holds the suggestions for a query.
type Result struct {
	// Suggestions are sorted, best first.
	Suggestions []Suggestion
	// Profile is the name of the ranking profile that was used.
	Profile string
	// Partial reports whether the search exhausted its work budget, so that better suggestions may exist.
	Partial bool
	// Age is how long ago the node last confirmed that its copy of the index is current.
	Age time.Duration
}

// Kind is the reason why a phrase is suggested.
type Kind string

// The kinds of suggestions.
const (
	Popular  Kind = "popular"
	Trending Kind = "trending"
	Recent   Kind = "recent" // one of the user's own searches
	Pinned   Kind = "pinned" // by a rule
)

// Suggestion is a suggested phrase.
type Suggestion struct {
	Text     string
	Category string
	Kind     Kind
	// Edits is the number of typos in the query. A match by sound counts as one.
	Edits int
	// Why explains the ranking to a person. It is empty without CompleteOptions.Explain.
	Why string
}

// Complete returns the best suggestions for what a user has typed so far, which is at most 256 characters. For an empty text, it
// suggests recent and trending phrases.
func (x *Index) Complete(ctx context.Context, text string, opts *CompleteOptions) (*Result, error) {
	o := orZero(opts)
	if err := checkUint32("Limit", o.Limit); err != nil {
		return nil, err
	}

	resp, err := x.api.Complete(ctx, &suggestpb.SuggestQuery{
		Index:   x.name,
		Q:       text,
		Limit:   uint32(o.Limit),
		User:    o.UserID,
		Input:   string(o.Input),
		Alt:     o.Alternatives,
		Explain: o.Explain,
	})
	if err != nil {
		return nil, err
	}

	suggestions := make([]Suggestion, len(resp.Suggestions))
	for i, s := range resp.Suggestions {
		suggestions[i] = Suggestion{Text: s.Text, Category: s.Category, Kind: Kind(s.Kind), Edits: int(s.Edits), Why: s.Why}
	}

	age := time.Duration(resp.AgeMs) * time.Millisecond
	return &Result{Suggestions: suggestions, Profile: resp.Profile, Partial: resp.Partial, Age: age}, nil
}

// Phrase is a text that an index can suggest.
type Phrase struct {
	// Text has at most 256 characters, and is displayed as given. Texts that differ only in case and accents are the same phrase.
	Text string
	// Weight is the number of searches that the phrase starts with, up to 1e12. The default is 1.
	Weight float64
	// Category has at most 64 bytes. See [Index.Prefer].
	Category string
	// Aliases are up to eight other texts that match this phrase.
	Aliases []string
}

// PutResult is the result of [Index.Put].
type PutResult struct {
	// Stored is the number of phrases that were stored.
	Stored int
	// Rejected lists the invalid phrases, which were skipped.
	Rejected []RejectedPhrase
}

// RejectedPhrase identifies an invalid phrase.
type RejectedPhrase struct {
	// Index is the position of the phrase among the arguments, starting at 0.
	Index  int
	Reason string
}

// Put adds or replaces any number of phrases, using as many requests as needed. Existing phrases keep their search counts.
// Invalid phrases are skipped and listed in Rejected, but a request with only invalid phrases fails with a client.ErrInvalid. The
// result is never nil: after an error, it counts the phrases that are known to be stored.
func (x *Index) Put(ctx context.Context, phrases ...Phrase) (*PutResult, error) {
	result := &PutResult{}
	for done := 0; done < len(phrases); {
		batch := firstBatch(phrases[done:])
		resp, err := x.api.PutPhrases(ctx, &suggestpb.SuggestPhrases{Index: x.name, Phrases: batch})
		if err != nil {
			return result, err
		}

		result.Stored += int(resp.Stored)
		for _, r := range resp.Rejected { // the cluster numbers the phrases of each request from 1
			result.Rejected = append(result.Rejected, RejectedPhrase{Index: done + int(r.Number) - 1, Reason: r.Reason})
		}
		done += len(batch)
	}

	return result, nil
}

// firstBatch converts as many of the leading phrases as fit into one request.
func firstBatch(phrases []Phrase) (batch []*suggestpb.SuggestPhrase) {
	const maxBytes = 1 << 20
	size := 0
	for _, p := range phrases {
		if len(batch) == suggestpb.MaxBatch || size >= maxBytes {
			break
		}

		converted := &suggestpb.SuggestPhrase{Text: p.Text, Weight: p.Weight, Category: p.Category, Aliases: p.Aliases}
		batch = append(batch, converted)
		size += proto.Size(converted)
	}
	return batch
}

// Delete deletes phrases, and returns once no live node suggests them. The index can learn them again from searches, unless
// they are banned. Deleting a missing phrase is not an error. Invalid texts are skipped with a warning (see client.Config.OnWarning).
func (x *Index) Delete(ctx context.Context, texts ...string) error {
	const textsPerCall = 2000
	for chunk := range slices.Chunk(texts, textsPerCall) {
		if _, err := x.api.DeletePhrases(ctx, &suggestpb.DeleteSuggestPhrasesRequest{Index: x.name, Texts: chunk}); err != nil {
			return err
		}
	}
	return nil
}
