package flagdcore

import (
	"testing"
	"time"
)

// BenchmarkEvaluate measures both evaluators on the same flags and context. The time includes reading the clock.
func BenchmarkEvaluate(b *testing.B) {
	const common = `"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"`
	const document = `{"flags":{
		"static":{` + common + `},
		"targeting":{` + common + `,"targeting":{"if":[
			{"and":[{"ends_with":[{"var":"email"},"@example.com"]},{"in":[{"var":"plan"},["team","pro"]]}]},"on","off"]}},
		"fractional":{` + common + `,"targeting":{"fractional":[["on",25],["off",75]]}}}}`

	set := loadHoldfast(b, document)
	flagd := loadFlagd(b, document)
	attributes := map[string]any{"targetingKey": "user-16", "email": "ada@example.com", "plan": "pro"}
	for _, key := range []string{"static", "targeting", "fractional"} {
		want := set.Evaluate(key, attributes, time.Now()).Variant
		b.Run(key+"/holdfast", func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				if got := set.Evaluate(key, attributes, time.Now()); got.Variant != want {
					b.Fatalf("got %q, want %q", got.Variant, want)
				}
			}
		})

		b.Run(key+"/flagd", func(b *testing.B) {
			b.ReportAllocs()
			ctx := b.Context()
			for b.Loop() {
				if _, got, _, _, err := flagd.ResolveBooleanValue(ctx, "", key, attributes); got != want || err != nil {
					b.Fatalf("got %q, %v, want %q", got, err, want)
				}
			}
		})
	}
}
