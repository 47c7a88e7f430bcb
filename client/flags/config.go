package flags

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Config defines a flag. Only Variants is required; [Boolean] returns the Config of a plain on/off flag. The JSON encoding of a Config is
// a definition in flagd's format, which docs/types/flag-rules.md describes in full.
//
// The first of these decides which variant an evaluation returns: the kill switch, State, Prerequisites, Targeting, Rollout and
// DefaultVariant.
type Config struct {
	// State is StateEnabled, which is the default, or StateDisabled.
	State State `json:"state,omitempty"`
	// Variants are the values that the flag can serve, by name. They must be all booleans, all strings, all numbers, or all values that
	// encode as JSON objects. In a Config from the cluster, numbers are of type [json.Number], so that they stay exact.
	Variants map[string]any `json:"variants"`
	// DefaultVariant is served if nothing else decides. If it is empty, clients use the default in their code.
	DefaultVariant string `json:"defaultVariant,omitempty"`
	// OffVariant is served by the kill switch, and if a prerequisite is not met. The default is the variant named "off", or else one whose
	// value is false.
	OffVariant string `json:"offVariant,omitempty"`
	// Prerequisites must all be met for the same evaluation context.
	Prerequisites []Prerequisite `json:"prerequisites,omitempty"`
	// Targeting is a JsonLogic rule that reads the evaluation context, and returns the name of a variant, or null to leave the choice to
	// Rollout and DefaultVariant. These rules select by attribute, by segment and by percentage:
	//
	//	{"if": [{"==": [{"var": "plan"}, "pro"]}, "on"]}
	//	{"if": [{"$ref": "testers"}, "on"]}
	//	{"fractional": [["on", 25], ["off", 75]]}
	Targeting json.RawMessage `json:"targeting,omitempty"`
	// Rollout, if not nil, serves a variant to a percentage of users that changes on a schedule.
	Rollout *Rollout `json:"rollout,omitempty"`
	// Metadata holds booleans, strings and numbers, which evaluations return in Details.Metadata.
	Metadata map[string]any `json:"metadata,omitempty"`
	// Description and Owners, the responsible people or teams, do not affect evaluation.
	Description string   `json:"description,omitempty"`
	Owners      []string `json:"owners,omitempty"`
}

// Boolean returns the Config of a flag with the variants "on" (true) and "off" (false) that serves value to everyone. [Set.On] and
// [Set.Off] switch such a flag.
func Boolean(value bool) Config {
	config := Config{Variants: map[string]any{"on": true, "off": false}, DefaultVariant: "off"}
	if value {
		config.DefaultVariant = "on"
	}
	return config
}

// State says whether a flag is in use.
type State string

// The states of a flag.
const (
	StateEnabled  State = "ENABLED"
	StateDisabled State = "DISABLED" // clients use the default in their code, which may be true
	StateKilled   State = "KILLED"   // only for ListOptions, because a kill is not part of a Config; see Flag.KilledVariant
)

// Prerequisite requires that another flag of the set serves a certain variant.
type Prerequisite struct {
	Flag    string `json:"flag"`
	Variant string `json:"variant"`
}

// Rollout is a scheduled percentage rollout. A user who has got the variant keeps it, unless a step lowers the percentage.
type Rollout struct {
	// Variant is served to the users within the percentage.
	Variant string `json:"variant"`
	// Steps are in order of time. The percentage is 0 before the first step, and does not change after the last one.
	Steps []RolloutStep `json:"steps"`
	// Mode is RolloutStepwise by default.
	Mode RolloutMode `json:"mode,omitempty"`
	// BucketBy is what is hashed to select users: a string with the name of an attribute, or a value that encodes as a JsonLogic rule.
	// The default is the flag's key together with the attribute "targetingKey".
	BucketBy any `json:"bucketBy,omitempty"`
}

// RolloutStep is the percentage of users, from 0 to 100, that get the variant at a time. The resolution is one second and 0.001%.
type RolloutStep struct {
	At      time.Time `json:"at"`
	Percent float64   `json:"percent"`
}

// RolloutMode says how the percentage of a rollout changes between two steps.
type RolloutMode string

// The modes of a rollout.
const (
	RolloutStepwise RolloutMode = "step"   // the percentage jumps at each step
	RolloutLinear   RolloutMode = "linear" // the percentage is interpolated
)

// Flag is a flag as the cluster stores it.
type Flag struct {
	Key string
	Config
	// KilledVariant is the variant that the kill switch serves. It is empty unless the flag is killed.
	KilledVariant string
	// Revision is the revision of the set in which the flag was last written. Use it for IfRevision and [Set.WaitFor].
	Revision             uint32
	CreatedAt, UpdatedAt time.Time
	// UpdatedBy is the author of the last write; see [WithActor].
	UpdatedBy string
}

// SegmentConfig defines a segment: a reusable group of users, which a rule refers to with {"$ref": "KEY"}. It needs Keys, Rule or both.
type SegmentConfig struct {
	// Keys are the values of Attribute that belong to the segment, at most 10,000. A list that is empty but not nil is a valid segment
	// without members.
	Keys []string `json:"keys,omitzero"`
	// Attribute is the attribute of the evaluation context that is looked up in Keys. The default is "targetingKey".
	Attribute string `json:"attribute,omitempty"`
	// Rule is a JsonLogic rule that decides for the users who are not in Keys, such as {"==": [{"var": "plan"}, "beta"]}.
	Rule json.RawMessage `json:"rule,omitempty"`
	// Description and Owners, the responsible people or teams, do not affect evaluation.
	Description string   `json:"description,omitempty"`
	Owners      []string `json:"owners,omitempty"`
}

// Segment is a segment as the cluster stores it.
type Segment struct {
	Key string
	SegmentConfig
	// Revision is the revision of the set in which the segment was last written. Use it for IfRevision and [Set.WaitFor].
	Revision             uint32
	CreatedAt, UpdatedAt time.Time
	// UpdatedBy is the author of the last write; see [WithActor].
	UpdatedBy string
}

// encode returns the definition of the flag.
func (c Config) encode() (string, error) {
	c.State = cmp.Or(c.State, StateEnabled)
	return encodeDefinition(c)
}

func encodeDefinition(config any) (string, error) {
	text, err := json.Marshal(config)
	if err != nil {
		return "", fmt.Errorf("%w: cannot encode the definition: %w", conn.ErrInvalid, err)
	}
	return string(text), nil
}

// decodeDefinition reads the definition of an item into config.
func decodeDefinition(item *flagspb.Item, config any) error {
	// The response to a retried write has no definition if the history no longer has that version.
	if item.Definition == "" {
		return nil
	}

	decoder := json.NewDecoder(strings.NewReader(item.Definition))
	decoder.UseNumber()
	if err := decoder.Decode(config); err != nil {
		// The item may be the response to a write, so the error must not claim that the call had no effect.
		return fmt.Errorf("%w: cannot read the definition of %q in the response; upgrade the SDK: %w", conn.ErrInternal, item.Key, err)
	}
	return nil
}

// flagOf converts the result of a call that returns a flag.
func flagOf(item *flagspb.Item, err error) (*Flag, error) {
	if err != nil {
		return nil, err
	}

	flag := &Flag{
		Key: item.Key, KilledVariant: item.KilledVariant, Revision: item.Revision,
		CreatedAt: conn.TimeOf(item.CreatedAt), UpdatedAt: conn.TimeOf(item.UpdatedAt), UpdatedBy: item.UpdatedBy,
	}
	if err := decodeDefinition(item, &flag.Config); err != nil {
		return nil, err
	}
	return flag, nil
}

// segmentOf converts the result of a call that returns a segment.
func segmentOf(item *flagspb.Item, err error) (*Segment, error) {
	if err != nil {
		return nil, err
	}

	segment := &Segment{
		Key: item.Key, Revision: item.Revision,
		CreatedAt: conn.TimeOf(item.CreatedAt), UpdatedAt: conn.TimeOf(item.UpdatedAt), UpdatedBy: item.UpdatedBy,
	}
	if err := decodeDefinition(item, &segment.SegmentConfig); err != nil {
		return nil, err
	}
	return segment, nil
}
