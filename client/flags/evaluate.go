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
type Context = map[string]any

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
	// Revision identifies the rules that were used.
	Revision uint32
}

// Values of Details.ErrorCode, as in OpenFeature.
const (
	CodeNotReady       = "PROVIDER_NOT_READY" // there are no rules yet
	CodeTypeMismatch   = "TYPE_MISMATCH"
	CodeNotFound       = eval.CodeFlagNotFound
	CodeInvalidContext = eval.CodeInvalidContext
	CodeParseError     = eval.CodeParseError // a rule failed, for example on an operand of the wrong type
	CodeGeneral        = eval.CodeGeneral    // for example, the targeting named no variant
)

// Bool returns the value of a boolean flag. It returns fallback if the flag is disabled, does not exist, has another
// type or cannot be evaluated. Evaluation is local; ctx only limits the wait for the first rules (see StartWait).
func (f *Flags) Bool(ctx context.Context, key string, fallback bool, who Context) bool {
	return evaluate(ctx, f, key, fallback, who, as[bool]).Value
}

// BoolDetails is like Bool, and also returns the variant and the reason.
func (f *Flags) BoolDetails(ctx context.Context, key string, fallback bool, who Context) Details[bool] {
	return evaluate(ctx, f, key, fallback, who, as[bool])
}

// String is like Bool for a flag with strings.
func (f *Flags) String(ctx context.Context, key string, fallback string, who Context) string {
	return evaluate(ctx, f, key, fallback, who, as[string]).Value
}

// StringDetails is like String, and also returns the variant and the reason.
func (f *Flags) StringDetails(ctx context.Context, key string, fallback string, who Context) Details[string] {
	return evaluate(ctx, f, key, fallback, who, as[string])
}

// Int is like Bool for a flag with whole numbers.
func (f *Flags) Int(ctx context.Context, key string, fallback int64, who Context) int64 {
	return evaluate(ctx, f, key, fallback, who, asInt).Value
}

// IntDetails is like Int, and also returns the variant and the reason.
func (f *Flags) IntDetails(ctx context.Context, key string, fallback int64, who Context) Details[int64] {
	return evaluate(ctx, f, key, fallback, who, asInt)
}

// Float is like Bool for a flag with numbers.
func (f *Flags) Float(ctx context.Context, key string, fallback float64, who Context) float64 {
	return evaluate(ctx, f, key, fallback, who, asFloat).Value
}

// FloatDetails is like Float, and also returns the variant and the reason.
func (f *Flags) FloatDetails(ctx context.Context, key string, fallback float64, who Context) Details[float64] {
	return evaluate(ctx, f, key, fallback, who, asFloat)
}

// Object is like Flags.Bool for a flag of any type. It decodes the value into a new T, as json.Unmarshal does.
func Object[T any](ctx context.Context, f *Flags, key string, fallback T, who Context) T {
	return evaluate(ctx, f, key, fallback, who, decode[T]).Value
}

// ObjectDetails is like Object, and also returns the variant and the reason.
func ObjectDetails[T any](ctx context.Context, f *Flags, key string, fallback T, who Context) Details[T] {
	return evaluate(ctx, f, key, fallback, who, decode[T])
}

// Explain evaluates a flag, and also returns the steps that led to the result.
func (f *Flags) Explain(ctx context.Context, key string, who Context) (Details[json.RawMessage], []string) {
	r := f.current(ctx)
	result, steps := r.set.Explain(key, who, r.now())
	return detailsOf(r, &result, nil, decode[json.RawMessage]), steps
}

// A converter returns the value of a variant as a T, and whether it has that type.
type converter[T any] func(value any, text string) (T, bool)

func evaluate[T any](ctx context.Context, f *Flags, key string, fallback T, who Context, convert converter[T]) Details[T] {
	r := f.current(ctx)
	var now time.Time
	if r.timed { // reading the clock costs as much as a simple evaluation
		now = r.now()
	}

	result := r.set.Evaluate(key, who, now)
	if result.ErrorCode != CodeNotFound {
		f.served.Add(f.project, f.env, key, result.Variant, 1)
	}
	return detailsOf(r, &result, fallback, convert)
}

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
