package limitheader_test

import (
	"net/http"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
)

func TestPolicyHeaderHasExactRate(t *testing.T) {
	for name, tt := range map[string]struct {
		limit limitheader.Limit
		want  string
	}{
		"one minute":          {limitheader.Limit{Quota: 5, Window: time.Minute}, `"p";q=5;w=60`},
		"a fifth of a second": {limitheader.Limit{Quota: 5, Window: 200 * time.Millisecond}, `"p";q=5`},
		"1.5 seconds":         {limitheader.Limit{Quota: 5, Window: 1500 * time.Millisecond}, `"p";q=5`},
		"calendar day":        {limitheader.Limit{Quota: 5, Window: 24 * time.Hour, Calendar: "day"}, `"p";q=5;w=86400`},
		"calendar month":      {limitheader.Limit{Quota: 5, Window: 31 * 24 * time.Hour, Calendar: "month"}, `"p";q=5`},
		"concurrency":         {limitheader.Limit{Quota: 2, Window: 30 * time.Second, Concurrency: true}, `"p";q=2;qu="concurrent-requests"`},
	} {
		h := make(http.Header)
		tt.limit.Name = "p"
		limitheader.Set(h, []limitheader.Limit{tt.limit})
		if got := h.Get("RateLimit-Policy"); got != tt.want {
			t.Errorf("%s: got %s, want %s", name, got, tt.want)
		}
	}
}

func TestHeadersListAllLimits(t *testing.T) {
	h := make(http.Header)
	limitheader.Set(h, nil)
	if len(h) != 0 {
		t.Errorf("got headers %v without limits", h)
	}

	limitheader.Set(h, []limitheader.Limit{
		{Name: "a", Quota: 1, Remaining: 1, Window: time.Second, Wait: -time.Second}, {Name: "b", Quota: 2, Window: time.Second, Wait: 1100 * time.Millisecond},
	})
	if got, want := h.Get("RateLimit"), `"a";r=1;t=0, "b";r=0;t=2`; got != want {
		t.Errorf("got %s, want %s", got, want)
	}
}
