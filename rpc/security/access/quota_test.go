package access

import (
	"testing"
	"testing/synctest"
	"time"
)

// admitted returns how many of 1000 sequential requests q admits.
func admitted(q *Quota) (n int) {
	for range 1000 {
		if q.Enter(1) == nil {
			n++
		}
		q.Leave(1)
	}
	return n
}

func TestQuotaAllowsOneSecondBurst(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Quota
		q.Set(10, 0)

		for _, tt := range []struct {
			pause time.Duration
			want  int
		}{{0, 10}, {300 * time.Millisecond, 3}, {time.Hour, 10}} {
			time.Sleep(tt.pause)
			if got := admitted(&q); got != tt.want {
				t.Errorf("after %v: got %d requests, want %d", tt.pause, got, tt.want)
			}
		}
	})
}

func TestQuotaChargesOversizedBatchToLaterRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var q Quota
		q.Set(10, 0)
		if err := q.Enter(50); err != nil {
			t.Fatal(err)
		}

		time.Sleep(4 * time.Second)
		if got := admitted(&q); got != 0 {
			t.Errorf("got %d requests, want none", got)
		}

		q.Set(0, 0)
		if got := admitted(&q); got != 1000 {
			t.Errorf("without the quota: got %d requests, want all", got)
		}
	})
}

func TestQuotaCountsRequestsStartedBeforeSet(t *testing.T) {
	var q Quota
	if err := q.Enter(2); err != nil {
		t.Fatal(err)
	}

	q.Set(0, 2)
	if got := admitted(&q); got != 0 {
		t.Errorf("with two requests in progress: got %d more, want none", got)
	}

	q.Leave(1)
	if got := admitted(&q); got != 1000 {
		t.Errorf("with one request in progress: got %d more, want all", got)
	}
}
