package flags

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

// Context is the evaluation context: the attributes of the user or request that a flag is evaluated for. Percentage splits
// hash the attribute "targetingKey". A Context may be nil.
type Context map[string]any

// Details is the result of an evaluation.
type Details[T any] struct {
	// Value is the caller's default if Variant is empty.
	Value   T
	Variant string
	// Reason is one of OpenFeature's, such as STATIC, TARGETING_MATCH, DEFAULT, DISABLED or ERROR.
	Reason string
	// Split reports whether a percentage split or a rollout chose the variant. Only such evaluations belong in an experiment.
	Split bool
	// ErrorCode is empty unless the reason is ERROR.
	ErrorCode    string
	ErrorDetails string
	// Metadata is shared, and must not be changed.
	Metadata map[string]any
	// Revision is the revision of the flag set that was evaluated.
	Revision uint32
}

// Values of Details.ErrorCode, as in OpenFeature.
const (
	CodeNotReady       = "PROVIDER_NOT_READY" // no flag definitions have been loaded yet
	CodeTypeMismatch   = "TYPE_MISMATCH"
	CodeNotFound       = eval.CodeFlagNotFound
	CodeInvalidContext = eval.CodeInvalidContext
	CodeParseError     = eval.CodeParseError // a rule failed, for example on an operand of the wrong type
	CodeGeneral        = eval.CodeGeneral    // for example, the targeting rule returned no valid variant
)

// Bool returns the value of a boolean flag. It returns fallback if the flag is disabled, does not exist, has another
// type or cannot be evaluated. Evaluation is local; ctx only limits the wait for the initial flag definitions (see SetOptions.StartWait).
func (f *Set) Bool(ctx context.Context, key string, fallback bool, evalCtx Context) bool {
	return evaluate(ctx, f, key, fallback, evalCtx, as[bool]).Value
}

// BoolDetails is like Bool, and also returns the variant and the reason.
func (f *Set) BoolDetails(ctx context.Context, key string, fallback bool, evalCtx Context) Details[bool] {
	return evaluate(ctx, f, key, fallback, evalCtx, as[bool])
}

// String returns the value of a string flag, or fallback in the same cases as Bool.
func (f *Set) String(ctx context.Context, key string, fallback string, evalCtx Context) string {
	return evaluate(ctx, f, key, fallback, evalCtx, as[string]).Value
}

// StringDetails is like String, and also returns the variant and the reason.
func (f *Set) StringDetails(ctx context.Context, key string, fallback string, evalCtx Context) Details[string] {
	return evaluate(ctx, f, key, fallback, evalCtx, as[string])
}

// Int returns the value of an integer flag, or fallback in the same cases as Bool.
func (f *Set) Int(ctx context.Context, key string, fallback int64, evalCtx Context) int64 {
	return evaluate(ctx, f, key, fallback, evalCtx, asInt).Value
}

// IntDetails is like Int, and also returns the variant and the reason.
func (f *Set) IntDetails(ctx context.Context, key string, fallback int64, evalCtx Context) Details[int64] {
	return evaluate(ctx, f, key, fallback, evalCtx, asInt)
}

// Float returns the value of a numeric flag, or fallback in the same cases as Bool.
func (f *Set) Float(ctx context.Context, key string, fallback float64, evalCtx Context) float64 {
	return evaluate(ctx, f, key, fallback, evalCtx, asFloat).Value
}

// FloatDetails is like Float, and also returns the variant and the reason.
func (f *Set) FloatDetails(ctx context.Context, key string, fallback float64, evalCtx Context) Details[float64] {
	return evaluate(ctx, f, key, fallback, evalCtx, asFloat)
}

// Object decodes the value of a flag of any type into a new T, as json.Unmarshal does. It returns fallback in the same cases as
// [Set.Bool].
func Object[T any](ctx context.Context, f *Set, key string, fallback T, evalCtx Context) T {
	return evaluate(ctx, f, key, fallback, evalCtx, decode[T]).Value
}

// ObjectDetails is like Object, and also returns the variant and the reason.
func ObjectDetails[T any](ctx context.Context, f *Set, key string, fallback T, evalCtx Context) Details[T] {
	return evaluate(ctx, f, key, fallback, evalCtx, decode[T])
}

// Explain evaluates a flag, and also returns a human-readable trace of how the result was reached.
func (f *Set) Explain(ctx context.Context, key string, evalCtx Context) (Details[json.RawMessage], []string) {
	r := f.current(ctx)
	result, steps := r.set.Explain(key, evalCtx, r.now())
	return detailsOf(r, &result, nil, decode[json.RawMessage]), steps
}

// A converter returns the value of a variant as a T, and whether it has that type.
type converter[T any] func(value any, text string) (T, bool)

// evaluate evaluates a flag with the current rules, and counts the evaluation for the usage report.
func evaluate[T any](ctx context.Context, f *Set, key string, fallback T, evalCtx Context, convert converter[T]) Details[T] {
	r := f.current(ctx)
	var now time.Time
	if r.dependsOnTime { // reading the clock costs as much as a simple evaluation
		now = r.now()
	}

	result := r.set.Evaluate(key, evalCtx, now)
	if result.ErrorCode != CodeNotFound {
		f.usage.Add(f.project, f.env, key, result.Variant, 1)
	}
	return detailsOf(r, &result, fallback, convert)
}

// detailsOf converts the evaluator's result to Details. The value is fallback unless the result has a variant of type T.
func detailsOf[T any](r *rules, result *eval.Result, fallback T, convert converter[T]) (d Details[T]) {
	d.Value = fallback
	d.Metadata = result.Metadata
	d.Revision = r.Revision
	d.Reason = result.Reason
	d.ErrorCode = result.ErrorCode
	d.ErrorDetails = result.ErrorDetails

	switch {
	case !r.Ready:
		d.Reason = eval.ReasonError
		d.ErrorCode = CodeNotReady
		d.ErrorDetails = r.Err.Error()
	case result.Variant != "":
		if value, ok := convert(result.Value, result.JSON); ok {
			d.Value = value
			d.Variant = result.Variant
			d.Split = result.Split
		} else {
			d.Reason = eval.ReasonError
			d.ErrorCode = CodeTypeMismatch
			d.ErrorDetails = fmt.Sprintf("variant %q is not of type %T", result.Variant, value)
		}
	}

	return d
}

func as[T any](value any, _ string) (T, bool) {
	v, ok := value.(T)
	return v, ok
}

func asInt(value any, text string) (int64, bool) {
	if v, ok := value.(float64); ok {
		return int64(v), v == math.Trunc(v) && math.Abs(v) < 1<<63
	}
	return as[int64](value, text)
}

func asFloat(value any, text string) (float64, bool) {
	switch v := value.(type) {
	case int64:
		return float64(v), true
	case uint64:
		return float64(v), true
	}
	return as[float64](value, text)
}

func decode[T any](_ any, text string) (v T, ok bool) {
	err := json.Unmarshal([]byte(text), &v)
	return v, err == nil
}
