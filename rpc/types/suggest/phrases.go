package suggest

import (
	"cmp"
	"context"
	"math"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/copies"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

const (
	// A command is full once it has itemsPerCommand items or targetCommandBytes bytes.
	itemsPerCommand, targetCommandBytes = 500, 48 << 10
	// Limits for one phrase. maxPhraseBytes covers its text, category and normal forms together.
	maxPhraseBytes, maxCategoryBytes, maxAliases = 8 << 10, 64, 8
	// maxIndexCost is the maximum memory size of an index, in bytes. It keeps the offsets of the index's texts within 32 bits.
	maxIndexCost = 4 << 30
	// expansionFactor is the typical factor by which normal forms and hashes increase the size of a request.
	expansionFactor = 4
)

// splitIntoCommands splits items into batches that each fit into one command.
func splitIntoCommands[T proto.Message](items []T) (parts [][]T) {
	for len(items) > 0 {
		count := 0
		for size := 0; count < min(len(items), itemsPerCommand) && size < targetCommandBytes; count++ {
			size += proto.Size(items[count])
		}
		parts = append(parts, items[:count])
		items = items[count:]
	}
	return parts
}

// admit checks the number of items in a request, and reserves the memory for their normal forms.
func admit(ctx context.Context, req proto.Message, what string, count, limit int) error {
	if count == 0 || count > limit {
		return serve.Invalidf("%s must have 1 to %d entries", what, limit)
	}
	return budget.FromContext(ctx).Reserve(ctx, int64(expansionFactor*proto.Size(req)))
}

func showRejected(rejected []check.Rejection) (shown []*pb.RejectedSuggestPhrase) {
	for _, r := range rejected {
		shown = append(shown, &pb.RejectedSuggestPhrase{Number: r.Index + 1, Reason: r.Reason})
	}
	return shown
}

// reserve counts the bytes that a request may add against the quota of an index; see quota.Tracker.Reserve.
func (s *service) reserve(ctx context.Context, x index.Index, bytes int64) (done func(), _ error) {
	measure := func(ctx context.Context) (quota.Usage, error) {
		sizes, err := copies.FetchPositions(ctx, s.env.Node, x)
		return quota.Usage{Used: sizes.UsedBytes()}, err
	}
	container := quota.Container{ID: string(x.Id), Kind: "index", Quota: x.Index.GetQuotaBytes(), Measure: measure}

	// Requests with a ticket get only half of the quota. They add candidate phrases, which an operator cannot list. If those filled the
	// quota, the operator could not free space for clients with an API key.
	if serve.IsPublic(ctx) {
		container.Quota -= container.Quota / 2 // rounds up, because 0 means no limit
	}
	return s.quotas.Reserve(ctx, container, bytes)
}

// maxCost returns the memory limit for the phrases of one partition, in bytes.
func (s *service) maxCost() int64 { return min(s.copies.Memory, maxIndexCost) / machine.Partitions }

func costOf(p *state.Phrase) uint32 { return uint32(new(rank.PhraseOf(p)).MemoryBytes()) }

func checkCategory(category string) error {
	if category == "" {
		return nil
	}
	return check.Name("a category", category, maxCategoryBytes)
}

// CheckPhrase returns why a phrase cannot be imported, or nil.
func CheckPhrase(p *pb.SuggestPhrase) error {
	_, err := importOf(p)
	return err
}

func importOf(from *pb.SuggestPhrase) (*state.Import, error) {
	var c check.Fields
	form, err := index.NormalizePhrase("text", from.Text)
	c.Add(cmp.Or(err, checkCategory(from.Category)))
	c.Between("weight", from.Weight, 0, machine.MaxWeight)
	c.AtMost("aliases", len(from.Aliases), maxAliases, "entries")

	p := &state.Phrase{Normal: form, Text: from.Text, Category: from.Category}
	for _, alias := range from.Aliases[:min(len(from.Aliases), maxAliases)] {
		form, err := index.NormalizePhrase("an alias", alias)
		if c.Add(err); form != p.Normal && !slices.Contains(p.Aliases, form) {
			p.Aliases = append(p.Aliases, form)
		}
	}

	if c.AtMost("a phrase with its aliases", p.SizeVT(), maxPhraseBytes, "bytes"); c.Err != nil {
		return nil, c.Err
	}
	return &state.Import{Phrase: p, Weight: uint64(math.Ceil(cmp.Or(from.Weight, 1) * machine.UnitWeight)), Cost: costOf(p)}, nil
}

func (s *service) putPhrases(ctx context.Context, x index.Index, req *pb.SuggestPhrases) (*pb.StoredSuggestPhrases, error) {
	if err := admit(ctx, req, "phrases", len(req.Phrases), pb.MaxBatch); err != nil {
		return nil, err
	}

	var lists [machine.Partitions][]*state.Import
	var cost int64
	rejected, err := check.Batch(ctx, "phrases", req.Phrases, req.Unreadable, func(from *pb.SuggestPhrase) error {
		imp, err := importOf(from)
		if err != nil {
			return err
		}

		hash := x.Hash(index.ForPhrase, imp.Phrase.Normal)
		imp.Hash, lists[hash.Partition()] = hash[:], append(lists[hash.Partition()], imp)
		cost += int64(imp.Cost)
		return nil
	})
	if err != nil {
		return nil, err
	}

	done, err := s.reserve(ctx, x, cost)
	if err != nil {
		return nil, err
	}
	defer done()

	caller := serve.CallerOf(ctx, s.env.Node)
	resp := &pb.StoredSuggestPhrases{Stored: uint32(len(req.Phrases) - len(rejected)), Rejected: showRejected(rejected)}
	return resp, eachPartition(func(i int) error { return s.store(ctx, caller.ForItem(s.env.Node, i), x.Partition(i), lists[i]) })
}

// store imports phrases into a partition. Among phrases with the same normal form, the one with the highest weight wins.
func (s *service) store(ctx context.Context, caller serve.Caller, partition []byte, list []*state.Import) error {
	slices.SortStableFunc(list, func(a, b *state.Import) int {
		return cmp.Or(strings.Compare(a.Phrase.Normal, b.Phrase.Normal), cmp.Compare(b.Weight, a.Weight))
	})

	for n, part := range splitIntoCommands(slices.CompactFunc(list, func(a, b *state.Import) bool { return a.Phrase.Normal == b.Phrase.Normal })) {
		command := &state.Put{Partition: partition, Imports: part, MaxCost: s.maxCost()}
		done, err := index.DoOnce[state.Stored](ctx, s.env.Node, caller, n, machine.OpPut, command)
		if err != nil {
			return err
		}

		if done.RefusedCost > 0 {
			return fsm.Errorf(fsm.Exhausted, "the index would need about %s, and --suggest-memory allows %s, so only some of these phrases are stored: raise it, or delete phrases",
				copies.FormatBytes(done.RefusedCost*machine.Partitions), copies.FormatBytes(s.maxCost()*machine.Partitions))
		}
	}

	return nil
}

func refOf(x index.Index, text string) (_ *state.Ref, partition int, _ error) {
	form, err := index.NormalizePhrase("a text", text)
	hash := x.Hash(index.ForPhrase, form)
	return &state.Ref{Normal: form, Hash: hash[:]}, hash.Partition(), err
}

func (s *service) deletePhrases(ctx context.Context, x index.Index, req *pb.DeleteSuggestPhrasesRequest) (*pb.SuggestBatchResult, error) {
	if err := admit(ctx, req, "texts", len(req.Texts), pb.MaxBatch); err != nil {
		return nil, err
	}

	var lists [machine.Partitions][]*state.Ref
	rejected, err := check.Batch(ctx, "texts", req.Texts, req.Unreadable, func(text string) error {
		ref, i, err := refOf(x, text)
		if err == nil {
			lists[i] = append(lists[i], ref)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	caller := serve.CallerOf(ctx, s.env.Node)
	err = eachPartition(func(i int) error {
		partCaller := caller.ForItem(s.env.Node, i)
		for n, part := range splitIntoCommands(lists[i]) {
			command := &state.Delete{Partition: x.Partition(i), Phrases: part}
			if _, err := index.DoOnce[state.Empty](ctx, s.env.Node, partCaller, n, machine.OpDelete, command); err != nil {
				return err
			}
		}
		return nil
	})
	if err == nil {
		s.copies.Invalidate(ctx, x)
	}

	return &pb.SuggestBatchResult{Rejected: showRejected(rejected)}, err
}
