package eval

import (
	"errors"
	"fmt"
	"iter"
	"maps"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// Evaluation reasons, as defined by OpenFeature.
const (
	ReasonStatic         = "STATIC"          // the flag has no rules, or its kill switch is on
	ReasonTargetingMatch = "TARGETING_MATCH" // targeting, a rollout or an unmet prerequisite decided
	ReasonDefault        = "DEFAULT"         // no rule matched
	ReasonDisabled       = "DISABLED"
	ReasonError          = "ERROR"
)

// Error codes, as defined by OpenFeature.
const (
	CodeFlagNotFound   = "FLAG_NOT_FOUND"
	CodeParseError     = "PARSE_ERROR" // flagd's code for a rule that fails, e.g. because an operand has the wrong type
	CodeInvalidContext = "INVALID_CONTEXT"
	CodeGeneral        = "GENERAL"
)

// Result is the outcome of an evaluation. If Variant is empty, the application uses its own default. Value and Metadata are
// shared and must not be modified.
type Result struct {
	Variant      string
	Value        any    // bool, string, map[string]any, or the first of int64, uint64 and float64 that fits
	JSON         string // Value as JSON
	Reason       string
	Split        bool // the variant was chosen at random, by fractional or by a rollout below 100%
	ErrorCode    string
	ErrorDetails string
	Metadata     map[string]any // the set's metadata, overridden by the flag's
}

// Evaluate evaluates a flag for an evaluation context at a given time. Go values in the context are treated like their JSON
// encoding. Errors are reported in Result.ErrorCode. now matters only if the set DependsOnTime.
//
// The first of these that applies decides the result: the kill switch, the disabled state, an unmet prerequisite, the targeting rule,
// the rollout, the default variant.
func (s *Set) Evaluate(key string, context map[string]any, now time.Time) Result {
	return s.evaluate(key, context, now, nil, nil)
}

// The step budget of EvaluateAll starts at initialBulkSteps and grows by bulkStepsPerFlag for each flag, so expensive flags cannot make
// cheap ones fail.
const initialBulkSteps, bulkStepsPerFlag = 25_000_000, 500

// EvaluateAll yields the results of all flags in key order. The flags share a budget of evaluation steps, and a flag that needs
// more than the remaining budget fails with CodeGeneral.
func (s *Set) EvaluateAll(context map[string]any, now time.Time) iter.Seq2[string, Result] {
	return func(yield func(string, Result) bool) {
		budget := initialBulkSteps
		for item := range s.All(Flag, "") {
			budget += bulkStepsPerFlag
			if !yield(item.Key, s.evaluate(item.Key, context, now, nil, &budget)) {
				return
			}
		}
	}
}

// Explain is like Evaluate, and also returns a human-readable list of the steps that led to the result.
func (s *Set) Explain(key string, context map[string]any, now time.Time) (Result, []string) {
	r, trace := s.Trace(key, context, now)
	return r, trace.Lines
}

// Trace is like Explain, and also returns which part of the flag's definition determined the result.
func (s *Set) Trace(key string, context map[string]any, now time.Time) (Result, logic.Trace) {
	var trace logic.Trace
	r := s.evaluate(key, context, now, &trace, nil)
	last := fmt.Sprintf("result: variant %q (%s)", r.Variant, r.Reason)

	if r.ErrorCode != "" {
		trace.Decide("", 0)
		last = fmt.Sprintf("result: the client's default (%s: %s)", r.ErrorCode, r.ErrorDetails)
	} else if r.Variant == "" {
		last = fmt.Sprintf("result: the client's default (%s)", r.Reason)
	}

	trace.Lines = append(trace.Lines, last)
	return r, trace
}

var evaluationPool = sync.Pool{New: func() any { return new(evaluation) }}

// evaluate implements all entry points. trace and budget may be nil.
func (s *Set) evaluate(key string, context map[string]any, now time.Time, trace *logic.Trace, budget *int) Result {
	item := s.Get(Name{Flag, key})
	if item == nil {
		return errorResult(CodeFlagNotFound, fmt.Sprintf("%s does not exist", Name{Flag, key}), s.Metadata())
	}

	metadata := s.metadataOf(item)
	d, isStatic := item.staticDecision(trace)
	split := false

	// Only a flag with rules needs the interpreter, whose state is pooled to avoid an allocation.
	if !isStatic {
		e, _ := evaluationPool.Get().(*evaluation)
		e.set = s
		e.Library = e
		e.Context = context
		e.Now = now.Unix()
		e.OldSplit = s.oldSplit()
		e.Trace = trace

		d = e.decideWithBudget(item.flag, budget)
		split = e.split
		err := e.Err()

		*e = evaluation{}
		evaluationPool.Put(e)

		if err != nil {
			return errorResult(codeOf(err), err.Error(), metadata)
		}
	}

	if v := item.flag.variant(d.variant); v != nil {
		return Result{Variant: v.name, Value: v.value, JSON: v.json, Reason: d.reason, Split: split, Metadata: metadata}
	}
	if d.reason == ReasonDefault || d.reason == ReasonDisabled {
		return Result{Reason: d.reason, Metadata: metadata}
	}
	if d.variant == "" {
		return errorResult(CodeGeneral, "the result of the targeting rule is not the name of a variant", metadata)
	}

	return errorResult(CodeGeneral, fmt.Sprintf("%s has no variant %.64q", item.Name, d.variant), metadata)
}

func errorResult(code, details string, metadata map[string]any) Result {
	return Result{Reason: ReasonError, ErrorCode: code, ErrorDetails: details, Metadata: metadata}
}

func codeOf(err error) string {
	switch {
	case errors.Is(err, logic.ErrLimit):
		return CodeGeneral
	case errors.Is(err, logic.ErrContext), errors.Is(err, logic.ErrBucket):
		return CodeInvalidContext
	}
	return CodeParseError
}

// Metadata returns the metadata of the settings. It must not be changed.
func (s *Set) Metadata() map[string]any {
	if settings := s.Get(Name{Kind: Settings}); settings != nil {
		return settings.metadata
	}
	return nil
}

// mergedMetadata caches the metadata of a flag's results for as long as the settings stay the same.
type mergedMetadata struct {
	settings *Item
	values   map[string]any
}

// maxCachedMetadataKeys is the largest number of set-level metadata keys for which merged metadata is cached. The cache holds a copy
// per flag.
const maxCachedMetadataKeys = 8

// metadataOf returns the set's metadata, overridden by that of the flag.
func (s *Set) metadataOf(item *Item) map[string]any {
	settings := s.Get(Name{Kind: Settings})
	switch {
	case settings == nil || settings.metadata == nil:
		return item.metadata
	case item.metadata == nil:
		return settings.metadata
	}

	if merged := item.flag.cachedMetadata.Load(); merged != nil && merged.settings == settings {
		return merged.values
	}

	values := maps.Clone(settings.metadata)
	maps.Copy(values, item.metadata)
	if len(settings.metadata) <= maxCachedMetadataKeys {
		item.flag.cachedMetadata.Store(&mergedMetadata{settings, values})
	}
	return values
}

// decision is the variant that a flag chose, if any, and the reason for it.
type decision struct{ variant, reason string }

// staticDecision returns the decision of a flag that is killed, is disabled or has no rules. ok is false if rules must be evaluated.
func (it *Item) staticDecision(trace *logic.Trace) (d decision, ok bool) {
	var why string
	cause := "default"

	switch f := it.flag; {
	case it.Killed != "":
		d = decision{it.Killed, ReasonStatic}
		why = "is killed"
		cause = "kill"
	case !f.enabled:
		d = decision{"", ReasonDisabled}
		why = "is disabled"
		cause = "state"
	case f.targeting != nil || f.rollout != nil || len(f.prerequisites) > 0:
		return d, false
	case f.defaultVariant == "":
		d = decision{"", ReasonDefault}
		why = "has no rules and no default variant"
	default:
		d = decision{f.defaultVariant, ReasonStatic}
		why = "has no rules and serves its default variant"
	}

	if trace != nil {
		trace.Addf("%s %s", it.Name, why)
		trace.Decide(cause, 0)
	}
	return d, true
}

// evaluation is the state of one call of Evaluate.
type evaluation struct {
	logic.Machine
	set    *Set
	served map[string]string // memoizes the variants of prerequisites, by flag key
	depth  int               // nesting of prerequisites; 0 for the requested flag
	split  bool              // see Result.Split
}

// Rule implements logic.Library.
func (e *evaluation) Rule(name string) *logic.Rule {
	if segment := e.set.Get(Name{Segment, name}); segment != nil {
		return segment.rule
	}
	return nil
}

// decideWithBudget is like decide, but charges its steps to budget, unless budget is nil.
func (e *evaluation) decideWithBudget(f *flag, budget *int) decision {
	if budget == nil {
		return e.decide(f)
	}

	allowed := min(*budget, e.StepsLeft())
	e.Spend(e.StepsLeft() - allowed)
	d := e.decide(f)
	*budget -= allowed - e.StepsLeft()
	return d
}

// decide evaluates the prerequisites, the targeting rule and the rollout of an enabled flag, in that order.
func (e *evaluation) decide(f *flag) decision {
	for i, p := range f.prerequisites {
		if !e.meets(p) {
			e.Trace.Decide("prerequisite", i+1)
			return decision{f.offVariant, ReasonTargetingMatch}
		}
	}

	if f.targeting != nil {
		if result := e.Run(f.targeting, f.key); result != nil {
			if e.tracing() {
				e.Trace.Addf("targeting chooses %s", logic.Describe(result))
				e.Trace.Decide("rule", e.Trace.Branch(f.targeting))
			}

			name, _ := logic.VariantName(result)
			splitVariant, ok := logic.VariantName(e.SplitVariant)
			e.split = e.depth == 0 && ok && splitVariant == name
			return decision{name, ReasonTargetingMatch}
		}

		if e.tracing() {
			e.Trace.Addf("targeting chooses no variant")
		}
	}

	if f.rollout != nil {
		if name := e.rollOut(f); name != "" {
			e.Trace.Decide("rollout", 0)
			return decision{name, ReasonTargetingMatch}
		}
	}

	e.Trace.Decide("default", 0)
	return decision{f.defaultVariant, ReasonDefault}
}

func (e *evaluation) tracing() bool { return e.Trace != nil && e.Err() == nil }

// meets reports whether a prerequisite flag serves the required variant.
func (e *evaluation) meets(p prerequisite) bool {
	if !e.tracing() {
		return e.variantOf(p.flag) == p.variant
	}

	e.Trace.Addf("prerequisite: flag %q must serve %q", p.flag, p.variant)
	e.Trace.Indent++

	got := e.variantOf(p.flag)
	switch {
	case e.Err() != nil:
		e.Trace.Addf("flag %q fails", p.flag)
	case got == p.variant:
		e.Trace.Addf("met: flag %q serves %q", p.flag, got)
	case got == "":
		e.Trace.Addf("not met: flag %q serves no variant", p.flag)
	default:
		e.Trace.Addf("not met: flag %q serves %.64q", p.flag, got)
	}

	e.Trace.Indent--
	return got == p.variant
}

// variantOf evaluates a prerequisite flag. It handles missing flags and cycles itself, because the set may not have passed Check.
func (e *evaluation) variantOf(key string) string {
	if e.depth == maxChainLength {
		e.Fail(logic.ErrLimit)
	}

	item := e.set.Get(Name{Flag, key})
	if !e.Spend(1) || item == nil {
		return ""
	}

	if d, ok := item.staticDecision(e.Trace); ok {
		return d.variant
	}

	name, ok := e.served[key]
	if !ok {
		e.depth++
		name = e.decide(item.flag).variant
		e.depth--
		if e.served == nil {
			e.served = map[string]string{}
		}
		e.served[key] = name
	}

	return name
}

// rollOut returns the variant that a flag's rollout chooses, if any.
func (e *evaluation) rollOut(f *flag) string {
	r := f.rollout
	buckets := r.buckets(e.Now)
	if e.tracing() {
		e.Trace.Addf("the rollout of %q is at %g%%", r.variant, float64(buckets)/bucketsPerPercent)
	}
	if buckets == rolloutBuckets {
		return r.variant
	}

	bucket, ok := e.Bucket(r.bucketBy, f.key, rolloutBuckets)
	if !ok {
		if e.tracing() {
			e.Trace.Addf("the context has no value to bucket by, so it is included only at 100%%")
		}
		return ""
	}

	if e.tracing() {
		e.Trace.Addf("the context is included from %g%%", float64(bucket+1)/bucketsPerPercent)
	}

	e.split = e.depth == 0 && buckets > 0
	if bucket < buckets {
		return r.variant
	}
	return f.defaultVariant
}
