package testenv

import "testing"

// recorder is a testing.TB that records the first call of Fatalf or Skipf instead of stopping the test.
type recorder struct {
	testing.TB
	ended string
}

func (r *recorder) end(how string) {
	if r.ended == "" {
		r.ended = how
	}
}

func (r *recorder) Fatalf(string, ...any) { r.end("failed") }
func (r *recorder) Skipf(string, ...any)  { r.end("skipped") }

func TestRequireBinaryFailsOnlyIfToolsAreRequired(t *testing.T) {
	for required, want := range map[string]string{"": "skipped", "1": "failed"} {
		t.Setenv("HOLDFAST_REQUIRE_TOOLS", required)
		r := &recorder{TB: t}
		RequireBinary(r, "no-such-program")
		if r.ended != want {
			t.Errorf("HOLDFAST_REQUIRE_TOOLS=%q: the test %q, want %q", required, r.ended, want)
		}
	}
}
