// Package index stores the settings of autocomplete indexes, and their ban, pin and boost rules, in the catalog.
package index

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// Area is the grant area for autocomplete. Grants in it refer to indexes by name.
const Area = "suggest"

// maxName is the maximum length of an index, rule or profile name. secretSize is the size of an index's hash key. Both are in bytes.
const maxName, secretSize = 128, 32

// Settings is the kind of catalog setting that stores the indexes, keyed by name.
var Settings = serve.SettingKind[pb.StoredSuggestIndex, *pb.StoredSuggestIndex]{
	Name: "suggest index",
	Validate: func(s *pb.StoredSuggestIndex) bool {
		hasIDs := len(s.Id) == pages.OwnerSize && len(s.Secret) == secretSize
		return hasIDs && s.Index != nil && proto.Equal(s.Index, withDefaults(s.Index)) && checkSettings(s.Index) == nil
	},
}

// Index is a snapshot of an index's settings. It must not be modified.
type Index struct{ *pb.StoredSuggestIndex }

// Name returns the name of the index.
func (x Index) Name() string { return x.Index.Index }

// SupportsPhonetic reports whether the index supports phonetic matching, which exists only for English.
func (x Index) SupportsPhonetic() bool {
	return x.Index.GetLanguage() == "en" || strings.HasPrefix(x.Index.GetLanguage(), "en-")
}

// MaxStaleness returns how long a node may serve its in-memory copy after last confirming that the copy is current.
func (x Index) MaxStaleness() time.Duration {
	return time.Duration(x.Index.GetMaxStale() * float64(time.Second))
}

// Partition returns the id of the index's partition i.
func (x Index) Partition(i int) []byte { return pages.Partition(x.Id, i, machine.Partitions) }

// Hash is a keyed hash that replaces a text where the text must not be stored. Only the cluster can compute it.
type Hash [machine.HashSize]byte

// Partition returns the number of the partition that stores the hashed value.
func (h Hash) Partition() int { return int(h[0]) % machine.Partitions }

// Uint64 returns 64 bits of the hash that are independent of the partition number.
func (h Hash) Uint64() uint64 { return binary.BigEndian.Uint64(h[8:]) }

// Purpose provides domain separation for hashes. Its values are part of the stored format.
type Purpose byte

// Each kind of hashed value has its own Purpose.
const (
	ForPhrase  Purpose = 'p'
	ForUser    Purpose = 'u'
	ForVoter   Purpose = 'v'
	ForReport  Purpose = 'r'
	ForProfile Purpose = 'e'
)

// Hash returns the hash of a text.
func (x Index) Hash(purpose Purpose, text string) Hash {
	keyed := append(append(make([]byte, 0, 128), x.Secret...), byte(purpose))
	sum := sha256.Sum256(append(keyed, text...))
	return Hash(sum[:])
}

// ProfileOf returns the position in Profiles of the ranking profile that a user is assigned to. Each new experiment, that is, each
// change to the profiles, reshuffles the users.
func (x Index) ProfileOf(user string) int {
	profiles := x.Index.Profiles
	sum := 0.0
	if user == "" || len(profiles) == 1 {
		return slices.IndexFunc(profiles, func(p *pb.SuggestProfile) bool { return p.GetShare() > 0 })
	}

	for _, p := range profiles {
		sum += p.GetShare()
	}

	hash := x.Hash(ForProfile, string(binary.BigEndian.AppendUint32(nil, x.Experiment))+user)
	point := float64(hash.Uint64()>>11) / (1 << 53) * sum
	for i, p := range profiles {
		if point -= p.GetShare(); point < 0 {
			return i
		}
	}
	return 0
}

// Call encodes req as a call of the state machine operation op.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(pb.TypeID, op, req) }

// Request is a state machine request that addresses one partition.
type Request interface {
	proto.Message
	GetPartition() []byte
}

// Do executes a query or an idempotent command within serve.RequestTimeout.
func Do[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, op uint8, req Request) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return calls.DoAtSlot[R, P](ctx, n, pages.SlotOf(req.GetPartition()), Call(op, req))
}

// DoOnce executes a command under the caller's idempotency key, so that a retry does not apply it again. number is the command's
// position within the request, from 0.
func DoOnce[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, c serve.Caller, number int, op uint8, req Request) (P, error) {
	return calls.DoOnce[R, P](ctx, n, c, uint64(number)+1, pages.SlotOf(req.GetPartition()), Call(op, req))
}

// CheckName returns an error if name is not a valid index name.
func CheckName(name string) error {
	if strings.ContainsAny(name, "* ") {
		return serve.Invalidf("the name of an index must not contain * or a space")
	}
	return check.Name("index", name, maxName)
}

// Set is this node's cache of all indexes' settings and rules. It is safe for concurrent use.
type Set struct {
	node       serve.Node
	indexes    *serve.Settings[pb.StoredSuggestIndex, *pb.StoredSuggestIndex]
	rules      *serve.Settings[pb.SuggestRule, *pb.SuggestRule]
	containers container.Set[pb.StoredSuggestIndex, *pb.StoredSuggestIndex, *pb.SuggestIndex]
}

// Open returns a Set that tracks the catalog's settings.
func Open(env serve.Env) (_ *Set, err error) {
	s := &Set{node: env.Node}
	if s.indexes, err = Settings.Open(env); err != nil {
		return nil, err
	}

	if s.rules, err = RuleSettings.Open(env); err != nil {
		return nil, err
	}

	s.containers = container.Set[pb.StoredSuggestIndex, *pb.StoredSuggestIndex, *pb.SuggestIndex]{
		Settings: s.indexes, Noun: "index", CreateCommand: "holdfast suggest create",
		Area: Area, CreateRole: serve.Admin, CheckName: CheckName, Show: show,
		Deleting: func(x *pb.StoredSuggestIndex) *bool { return &x.Deleting },
	}
	return s, nil
}

// Caps returns the caps on the numbers of indexes and rules.
func (s *Set) Caps() []serve.Cap {
	return []serve.Cap{s.indexes.Cap("suggest_indexes", catalog.MaxSettings), s.rules.Cap("suggest_rules", catalog.MaxSettings)}
}

// CatchUp waits until this node has all changes of indexes and rules from before the call.
func (s *Set) CatchUp(ctx context.Context) error {
	if err := s.indexes.CatchUp(ctx); err != nil {
		return err
	}
	return s.rules.CatchUp(ctx)
}

// Names returns the sorted names of all indexes, including those that are being deleted.
func (s *Set) Names(ctx context.Context) ([]string, error) { return s.indexes.Names(ctx) }

// Cached returns an index from this node's cached settings, without contacting the catalog.
func (s *Set) Cached(name string) (_ Index, exists bool) {
	stored, exists := s.indexes.Get(name)
	return Index{stored.Value}, exists && !stored.Value.Deleting
}

// Find returns an index, or an error of the kind serve.NotFound.
func (s *Set) Find(ctx context.Context, name string) (Index, error) {
	stored, err := s.containers.Find(ctx, name)
	return Index{stored.Value}, err
}
