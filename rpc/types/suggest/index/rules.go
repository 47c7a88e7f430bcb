package index

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/normal"
)

// RuleSettings is the kind of catalog setting that stores the ban, pin and boost rules, keyed by container.ChildKey.
var RuleSettings = serve.SettingKind[pb.SuggestRule, *pb.SuggestRule]{
	Name:     "suggest rule",
	Validate: func(r *pb.SuggestRule) bool { return checkRule(r) == nil },
}

// An index may have maxRules rules that use maxRulesCost bytes of memory in total. A rule may have maxWords words.
const maxRules, maxRulesCost, maxWords = 1000, 3 << 20, 5000

// RuleMemoryBytes returns about how much memory a node needs for a rule, in bytes. This exceeds the rule's encoded size.
func RuleMemoryBytes(r *pb.SuggestRule) int64 {
	const textCost, byteCost = 48, 8
	cost := proto.Size(r)
	for _, text := range append([]string{r.Text, r.Prefix}, r.Words...) {
		cost += textCost + byteCost*len(normal.Form(text))
	}
	return int64(cost)
}

// Normalize returns the normal form of text, or an error of the kind serve.Invalid. The normal form may be empty. what is the field
// name to use in the error.
func Normalize(what, text string) (string, error) {
	if !utf8.ValidString(text) || utf8.RuneCountInString(text) > normal.MaxLength {
		return "", serve.Invalidf("%s must be UTF-8 with at most %d characters", what, normal.MaxLength)
	}

	form := normal.Form(text)
	if len(form) > normal.MaxBytes {
		return "", serve.Invalidf("%s has more than 1,024 bytes once its syllables and ligatures are spelled out", what)
	}
	return form, nil
}

// NormalizePhrase returns the normal form of a text that may be shown as a suggestion. In addition to the checks of Normalize, it
// rejects empty texts and control characters.
func NormalizePhrase(what, text string) (string, error) {
	form, err := Normalize(what, text)
	isControl := func(r rune) bool { return unicode.IsControl(r) || r == '\u202d' || r == '\u202e' } // these two override the text direction
	if err == nil && (form == "" || strings.ContainsFunc(text, isControl)) {
		return "", serve.Invalidf("%s must not be empty, nor have control characters", what)
	}
	return form, err
}

func checkRule(r *pb.SuggestRule) error {
	var c check.Fields
	c.Add(CheckName(r.Index))
	c.Add(check.Name("name", r.Name, maxName))
	if from, until := c.Time("from", r.From), c.Time("until", r.Until); r.Until != nil && until <= from {
		c.Failf("until must be after from")
	}

	texts := []string{r.Text}
	switch hasWords, hasFactor := len(r.Words) > 0, r.Factor != 0; r.Action {
	case pb.Ban:
		if texts = r.Words; !hasWords || hasFactor || r.Text+r.Prefix != "" {
			c.Failf("a ban needs words, and takes neither text, prefix nor factor")
		}
	case pb.Pin:
		_, err := Normalize("prefix", r.Prefix)
		if c.Add(err); hasWords || hasFactor {
			c.Failf("a pin takes text and prefix, but neither words nor factor")
		}
	case pb.Boost:
		isInRange := r.Factor >= 1e-9 && r.Factor <= 1e9
		if !isInRange || hasWords || r.Prefix != "" {
			c.Failf("a boost needs text and a factor from 1e-9 to 1e9, and takes neither words nor prefix")
		}
	default:
		c.Failf("action %.64q: use ban, pin or boost", r.Action)
	}

	c.AtMost("words", len(r.Words), maxWords, "entries")
	for _, text := range texts[:min(len(texts), maxWords)] {
		form, err := NormalizePhrase("a text or word", text)
		if c.Add(err); r.Action == pb.Ban {
			c.AtMost("a word", len(form), normal.MaxWord, "bytes")
		}
	}
	return c.Err
}

// RulesOf returns the rules of the named index, sorted by rule name. The caller must not modify them.
func (s *Set) RulesOf(name string) []serve.Setting[*pb.SuggestRule] {
	return container.Children(s.rules.All(), name)
}

// PutRule creates or replaces a rule. The rule's index must exist.
func (s *Set) PutRule(ctx context.Context, req *pb.SuggestRule) error {
	if err := checkRule(req); err != nil {
		return err
	}
	if err := s.CatchUp(ctx); err != nil {
		return err
	}
	if _, exists := s.Cached(req.Index); !exists {
		return s.containers.ErrNotFound(req.Index)
	}

	key := container.ChildKey(req.Index, req.Name)
	count, size := 1, RuleMemoryBytes(req)
	for _, other := range s.RulesOf(req.Index) {
		if other.Name != key {
			count, size = count+1, size+RuleMemoryBytes(other.Value)
		}
	}

	if count > maxRules || size > maxRulesCost {
		return serve.Invalidf("an index has at most %d rules, with about 25,000 words together: delete some first", maxRules)
	}

	if _, exists := s.rules.Get(key); !exists {
		if err := container.CheckChildFairShare(s.rules, tenant.From(ctx, serve.Admin, Area)); err != nil {
			return err
		}
	}

	if slices.ContainsFunc(req.Words, func(word string) bool { return strings.HasSuffix(word, "*") || strings.Contains(word, ",") }) {
		serve.Warnf(ctx, "* and commas have no meaning in a word: give each word by itself")
	}
	if req.Until != nil && req.Until.AsTime().Before(serve.Now(s.node)) {
		serve.Warnf(ctx, "until has passed, so the rule has no effect")
	}

	_, err := s.rules.Put(ctx, key, req, serve.AnyRevision)
	return err
}

// GetRule implements the method of the service.
func (s *Set) GetRule(ctx context.Context, req *pb.SuggestRuleRequest) (*pb.SuggestRule, error) {
	key := container.ChildKey(req.Index, req.Name)
	if err := cmp.Or(CheckName(req.Index), check.Name("name", req.Name, maxName), s.rules.Await(ctx, key)); err != nil {
		return nil, err
	}

	stored, exists := s.rules.Get(key)
	if !exists {
		return nil, errNoRule(req)
	}
	return proto.CloneOf(stored.Value), nil
}

func errNoRule(req *pb.SuggestRuleRequest) error {
	return serve.Errorf(serve.NotFound, "the index %q has no rule %q", req.Index, req.Name)
}

// DeleteRule deletes a rule.
func (s *Set) DeleteRule(ctx context.Context, req *pb.SuggestRuleRequest) error {
	if err := cmp.Or(CheckName(req.Index), check.Name("name", req.Name, maxName)); err != nil {
		return err
	}

	err := s.rules.Delete(ctx, container.ChildKey(req.Index, req.Name))
	if serve.CodeOf(err) == fsm.NotFound {
		return errNoRule(req)
	}
	return err
}

// ListRules implements the method of the service.
func (s *Set) ListRules(ctx context.Context, req *pb.SuggestIndexRequest) (*pb.SuggestRules, error) {
	_, err := s.Find(ctx, req.Index)
	resp := &pb.SuggestRules{}
	for _, stored := range s.RulesOf(req.Index) {
		resp.Rules = append(resp.Rules, proto.CloneOf(stored.Value))
	}
	return resp, err
}
