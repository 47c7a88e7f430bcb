// Package limitheader writes the HTTP headers about rate limits that are defined in
// draft-ietf-httpapi-ratelimit-headers.
package limitheader

import (
	"fmt"
	"math"
	"net/http"
	"strconv"
	"strings"
	"time"
)

// Limit is the state of a rate limit.
type Limit struct {
	Name             string
	Quota, Remaining uint32
	Window           time.Duration
	// Calendar is the unit of calendar-aligned windows, or empty. Months and years have no fixed length.
	Calendar string
	// Concurrency is true if Quota is a number of concurrent requests.
	Concurrency bool
	// Wait is the time until more quota is available.
	Wait time.Duration
}

// Set sets the headers RateLimit-Policy and RateLimit. It does nothing if there are no limits.
func Set(h http.Header, limits []Limit) {
	if len(limits) == 0 {
		return
	}

	policies := make([]string, len(limits))
	states := make([]string, len(limits))
	for i := range limits {
		l := &limits[i]
		name := strconv.Quote(l.Name)
		policies[i] = fmt.Sprintf("%s;q=%d%s", name, l.Quota, l.windowParam())
		states[i] = fmt.Sprintf("%s;r=%d", name, l.Remaining)
		if l.Quota > 0 { // a quota of 0 never resets
			states[i] += fmt.Sprintf(";t=%d", Seconds(l.Wait))
		}
	}

	h.Set("RateLimit-Policy", strings.Join(policies, ", "))
	h.Set("RateLimit", strings.Join(states, ", "))
}

// windowParam returns the w (window) parameter of RateLimit-Policy, or qu (quota unit) for a concurrency limit. It returns
// "" if the window is not a fixed, whole number of seconds, because rounding would misstate the rate.
func (l *Limit) windowParam() string {
	switch {
	case l.Concurrency:
		return `;qu="concurrent-requests"`
	case l.Calendar == "month" || l.Calendar == "year" || l.Window < time.Second || l.Window%time.Second != 0:
		return ""
	}
	return fmt.Sprintf(";w=%d", l.Window/time.Second)
}

// Seconds returns a waiting time in whole seconds, rounded up so that clients do not retry too early.
func Seconds(d time.Duration) int { return int(math.Ceil(max(d, 0).Seconds())) }

// RetryAfter returns the value of the header Retry-After, which is at least a second.
func RetryAfter(d time.Duration) string { return strconv.Itoa(max(Seconds(d), 1)) }
