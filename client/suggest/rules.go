package suggest

import (
	"context"
	"iter"
	"time"

	suggestpb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Action is what a rule does.
type Action string

// The actions of rules.
const (
	Ban   Action = "ban"   // hides the phrases that contain one of Words
	Pin   Action = "pin"   // ranks Text first for Prefix
	Boost Action = "boost" // multiplies the search count of Text by Factor
)

// RuleConfig defines a ban, a pin or a boost.
type RuleConfig struct {
	Action Action
	// Words is for Ban. A phrase is hidden if it contains any entry as whole words.
	Words []string
	// Text is the phrase for Pin and Boost. A pinned phrase need not be in the index.
	Text string
	// Prefix is for Pin. Text is ranked first for this query, and for longer queries that still match Text.
	Prefix string
	// Factor is for Boost, from 1e-9 to 1e9. A factor below 1 demotes the phrase.
	Factor float64
	// From and Until limit the period in which the rule applies. Either may be zero.
	From  time.Time
	Until time.Time
}

// Rule is a rule of an index.
type Rule struct {
	Name string
	RuleConfig
}

func (config RuleConfig) toProto(index, name string) *suggestpb.SuggestRule {
	return &suggestpb.SuggestRule{
		Index:  index,
		Name:   name,
		Action: string(config.Action),
		Words:  config.Words,
		Text:   config.Text,
		Prefix: config.Prefix,
		Factor: config.Factor,
		From:   conn.Timestamp(config.From),
		Until:  conn.Timestamp(config.Until),
	}
}

func ruleFromProto(r *suggestpb.SuggestRule) *Rule {
	config := RuleConfig{
		Action: Action(r.Action),
		Words:  r.Words,
		Text:   r.Text,
		Prefix: r.Prefix,
		Factor: r.Factor,
		From:   conn.TimeOf(r.From),
		Until:  conn.TimeOf(r.Until),
	}
	return &Rule{Name: r.Name, RuleConfig: config}
}

// PutRule creates or replaces a rule. It returns once the rule is in effect on all live nodes.
func (x *Index) PutRule(ctx context.Context, name string, config RuleConfig) (*Rule, error) {
	resp, err := x.api.PutRule(ctx, config.toProto(x.name, name))
	if err != nil {
		return nil, err
	}
	return ruleFromProto(resp), nil
}

// GetRule returns a rule. If there is no such rule, the error is a client.ErrNotFound.
func (x *Index) GetRule(ctx context.Context, name string) (*Rule, error) {
	resp, err := x.api.GetRule(ctx, &suggestpb.SuggestRuleRequest{Index: x.name, Name: name})
	if err != nil {
		return nil, err
	}
	return ruleFromProto(resp), nil
}

// ListRules iterates over all rules, sorted by name.
func (x *Index) ListRules(ctx context.Context) iter.Seq2[*Rule, error] {
	all := conn.Unpaginated(func() ([]*suggestpb.SuggestRule, error) {
		resp, err := x.api.ListRules(ctx, &suggestpb.SuggestIndexRequest{Index: x.name})
		return resp.GetRules(), err
	})
	return conn.Convert(all, ruleFromProto)
}

// DeleteRule deletes a rule. If there is no such rule, the error is a client.ErrNotFound.
func (x *Index) DeleteRule(ctx context.Context, name string) error {
	_, err := x.api.DeleteRule(ctx, &suggestpb.SuggestRuleRequest{Index: x.name, Name: name})
	return err
}
